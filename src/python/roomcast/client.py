"""Replay and presence lists for clients.

**In Python,** use `keep_up` and `list_presence` with the clients of python-socketio.

**In browsers,** use `keepUp` and `listPresence`. `socketio.ASGIApp`, `socketio.WSGIApp` and
Flask-SocketIO serve them as `/socket.io/roomcast/client.mjs` and
`/socket.io/roomcast/client.global.js`. With other frameworks, serve `MODULE` or `SCRIPT` from a
route of your own.
"""

from collections.abc import Callable
from typing import Any, Final, Literal, Protocol, TypeAlias, TypeVar

from . import _native

__all__ = ["CONTENT_TYPE", "MODULE", "SCRIPT", "IncompleteReason", "keep_up", "list_presence"]

MODULE: Final[str] = _native.CLIENT_MODULE
"""The source of an ES module that exports `keepUp` and `listPresence`."""
SCRIPT: Final[str] = _native.CLIENT_SCRIPT
"""The source of a classic script that defines `roomcast.keepUp` and `roomcast.listPresence`."""
CONTENT_TYPE: Final[str] = _native.CLIENT_CONTENT_TYPE
"""The `Content-Type` for both files. Browsers refuse a module without a JavaScript type."""

IncompleteReason: TypeAlias = Literal["expired", "evicted", "lost", "unkept", "invalid"]
"""Why a replay is incomplete. `docs/replay.md` has the remedies. Later versions may add reasons.

- `expired`: the client was absent for longer than the replay log keeps messages.
- `evicted`: the replay log was full, or a message was too large.
- `lost`: servers crashed, were cut off or all stopped at once, or a message was unreadable.
- `unkept`: a server or job runs without replay, or a client's buffer in Rust was full.
- `invalid`: the client's tickets were unusable, or `keep_up` came too late.
"""


class _Client(Protocol):
    """A client of python-socketio, which has no type hints."""

    def connect(self, *args: Any, **kwargs: Any) -> Any: ...
    def emit(self, *args: Any, **kwargs: Any) -> Any: ...


_ClientT = TypeVar("_ClientT", bound=_Client)


def keep_up(client: _ClientT, *, max_payload: int | None = None) -> _ClientT:
    """Replays the messages that a client misses while it reconnects, also to another server.

    The server needs `keep_missed=True`, and joins rooms with `rejoin`. Call this before the client
    connects: otherwise the first replay of each room is reported as incomplete. It covers all
    namespaces, and lasts through `disconnect` and `connect`. A second call can only change
    `max_payload`. Replay covers only what the client receives, so use `call` for a message that
    must arrive.

    The client gets the event `rejoined` for each room, with these arguments:

    - `room`: the room's name as a string, or `None` for broadcasts to the whole namespace.
    - `ticket`: a string, or `None` if the client has left the room.
    - `is_complete`: whether the client has every message.
    - `reason`: an `IncompleteReason` if messages are missing, otherwise `None`.

    The client also changes in these ways:

    - Handlers run one at a time, in the order of their events. They may block, await and use
      `call`, but later events wait for them, so start long work with `start_background_task`. The
      client warns once if a handler takes more than 10 s. An exception is logged, and its event is
      not repeated.
    - An acknowledgement takes its turn among the events, so `call` returns after the handlers of
      earlier events. It goes first if the running handler has requested it. It also does once it
      has waited for 0.5 s, or that handler has run for as long; then so do all later ones, until
      the backlog is empty. Later events wait up to 0.1 s for a callback, but a callback that
      directly follows it does not.
    - Events that have arrived are handled even after the connection has ended. `emit` and `call`
      raise as usual while it is down.
    - At a backlog of 32 MiB, the client stops reading, unless it waits for an acknowledgement. At
      64 MiB, it logs a warning and reconnects. Replay covers the gap.
    - It reconnects after a server's shutdown, but not after the server has disconnected it from all
      namespaces. To stop it, even while it reconnects, call its `shutdown`.
    - The default `wait_timeout` is 5 s, also for reconnects, because `rejoin` can delay a connect
      handler.

    Args:
        client: A `socketio.Client` or `AsyncClient`. With python-socketio 5.13 or newer, also a
            `SimpleClient` or `AsyncSimpleClient`, where each `connect` starts without tickets.
        max_payload: The server's limit for a packet, in bytes. The tickets of all rooms have to fit
            into it, and the oldest rooms beyond it are reported as `invalid`. It is only used with
            `transports=["websocket"]`, where python-engineio does not reveal the limit.
            Default: 100,000.

    Returns:
        The same client.

    Raises:
        TypeError: If `client` has another type.
        ValueError: If `max_payload` is not a positive integer.
        StartError: If the installed python-socketio is not supported.

    Example:
        ```python
        sio = roomcast.keep_up(socketio.Client())

        @sio.event
        def rejoined(room, ticket, is_complete, reason):
            if not is_complete:
                print(f"messages are missing ({reason}): load {room} from the database")

        sio.connect("http://127.0.0.1:8000", auth={"user": "Ann"})
        ```
    """
    # Servers import this module only for its constants.
    import socketio

    from ._client.receiver import Receiver
    from ._private import prepare_simple_client

    if max_payload is not None and not (isinstance(max_payload, int) and max_payload > 0):
        raise ValueError(
            f"invalid argument max_payload: expected a positive integer, not {max_payload!r}"
        )
    if isinstance(client, socketio.SimpleClient | socketio.AsyncSimpleClient):
        prepare_simple_client(client, lambda inner: keep_up(inner, max_payload=max_payload))
    else:
        Receiver.of(client).keep_up(max_payload)
    return client


def list_presence(
    client: _Client,
    event: str,
    show: Callable[[dict[str, Any], str], object],
    *,
    namespace: str = "/",
) -> Callable[[], None]:
    """Maintains the presence lists of a client's rooms, from the event of `inform_presence`.

    A client that leaves a room gets no more updates for it. The lists need no replay, but they need
    their events in order, so the client's handlers run one at a time, as with `keep_up`.

    Args:
        client: A `socketio.Client` or `AsyncClient`, connected or not.
        event: The name that the server has passed to `inform_presence`.
        show: Called with the list and its room after each change. The list is a new dict from keys
            to values. A value is the entry's number of clients, or a dict with the server's
            `fields`. With an `AsyncClient`, it may be a coroutine function.
        namespace: The namespace of the rooms. The client has to connect to it.

    Returns:
        A function that stops the updates.

    Raises:
        TypeError: If `client` has another type, or `show` is not callable.
        StartError: If the installed python-socketio is not supported.

    Example:
        ```python
        sio = socketio.Client()
        end = roomcast.list_presence(sio, "people", lambda people, room: print(room, people))
        sio.connect("http://127.0.0.1:8000", auth={"user": "Ann"})  # lobby {'Ann': 1}
        ```
    """
    from ._client.presence import PresenceLists
    from ._client.receiver import Receiver

    if not callable(show):
        raise TypeError(f"invalid argument show: expected a function, not {show!r}")
    return Receiver.of(client).list_presence(namespace or "/", event, PresenceLists(show))
