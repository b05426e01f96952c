"""Replay and presence lists for clients.

**In Python,** use `keep_up` and `list_presence` with the clients of python-socketio.

**In browsers,** use `keepUp` and `listPresence`. `socketio.ASGIApp`, `socketio.WSGIApp` and
Flask-SocketIO serve them as `/socket.io/roomcast/client.mjs` and
`/socket.io/roomcast/client.global.js`. With other frameworks, send one of the constants from a
route.
"""

from collections.abc import Callable
from typing import Any, Final, Literal, Protocol, TypeAlias, TypeVar

from . import _native

__all__ = ["CONTENT_TYPE", "MODULE", "SCRIPT", "IncompleteReason", "keep_up", "list_presence"]

#: An ES module that exports `keepUp` and `listPresence`.
MODULE: Final[str] = _native.CLIENT_MODULE
#: A classic script that defines `roomcast.keepUp` and `roomcast.listPresence`.
SCRIPT: Final[str] = _native.CLIENT_SCRIPT
#: Browsers refuse a module without a JavaScript type.
CONTENT_TYPE: Final[str] = _native.CLIENT_CONTENT_TYPE

#: Why a replay is incomplete: see `docs/replay.md`. Later versions may add reasons.
IncompleteReason: TypeAlias = Literal["expired", "evicted", "lost", "unkept", "invalid"]


class _Client(Protocol):
    """A client of python-socketio, which has no type hints."""

    def connect(self, *args: Any, **kwargs: Any) -> Any: ...
    def emit(self, *args: Any, **kwargs: Any) -> Any: ...


_ClientT = TypeVar("_ClientT", bound=_Client)


def keep_up(client: _ClientT, *, max_payload: int | None = None) -> _ClientT:
    """Replays the messages that a client misses while it reconnects, also to another server.

    On the server, rooms are joined with `rejoin`. ::

        sio = roomcast.keep_up(socketio.Client())

        @sio.event
        def rejoined(
            room: str | None, ticket: str | None, is_complete: bool, reason: IncompleteReason | None
        ) -> None:
            if not is_complete:
                print(f"messages are missing ({reason}): load {room} from the database")

        sio.connect("https://chat.example")
        sio.wait()

    The event `rejoined` says for each room whether the client has every message. `room` is `None`
    for broadcasts to the whole namespace, and `ticket` is `None` if the client has left the room.

    Handlers then run one at a time, in the order of their events. They may block and use `call`,
    but later events wait for them, so start long work with `start_background_task`.

    Call it before the client connects: otherwise the first replay of each room is reported as
    incomplete. It covers all namespaces, and a second call has no effect.

    :param client: A `socketio.Client`, `AsyncClient`, `SimpleClient` or `AsyncSimpleClient`.
    :param max_payload: The server's limit for a packet, in bytes, which bounds the number of rooms
        that can resume. It is only used with `transports=["websocket"]`, where python-engineio does
        not reveal the limit, and is 100,000 by default.
    :returns: The same client.
    :raises TypeError: If `client` is none of those.
    :raises ValueError: If `max_payload` is not a positive integer.
    :raises StartError: If the installed python-socketio is not supported.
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
    """Maintains the presence lists of a client's rooms, from the event of `inform_presence`. ::

        end = roomcast.list_presence(sio, "people", lambda people, room: print(room, people))

    A client that leaves a room gets no more updates for it. The lists need no replay, but they need
    their events in order, so the client's handlers run one at a time, as with `keep_up`.

    :param client: A `socketio.Client` or `AsyncClient`, connected or not.
    :param event: The name that the server has passed to `inform_presence`.
    :param show: Gets each new list, as a new dict from keys to values, and its room. With an
        `AsyncClient`, it may be a coroutine function.
    :param namespace: The namespace of the rooms. The client has to connect to it.
    :returns: A function that ends the lists.
    :raises TypeError: If `client` is none of those, or `show` is not callable.
    :raises StartError: If the installed python-socketio is not supported.
    """
    from ._client.presence import PresenceLists
    from ._client.receiver import Receiver

    if not callable(show):
        raise TypeError(f"invalid argument show: expected a function, not {show!r}")
    return Receiver.of(client).list_presence(namespace or "/", event, PresenceLists(show))
