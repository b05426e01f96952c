"""A test client: the official client, with its events buffered until the test takes them.

No event is dropped silently.
"""

import contextlib
import functools
import importlib.util
import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from .._client.receiver import Receiver
from ._relay import HOST
from ._server import Server
from ._trace import Trace
from ._waiting import Waiter

__tracebackhide__ = True
# Beyond this, `next` fails, because a test would otherwise not notice the dropped events.
MAX_EVENTS = 100_000
CONNECT_OPTIONS = ["auth", "headers", "socketio_path", "transports"]


class AsyncClient:
    """A Socket.IO client from `AsyncCluster.client`.

    It buffers events until the test takes them. If its server ends, it reconnects to the next
    running one. It acknowledges each event without data, unless `socket` has a handler for it.
    Clients are numbered from 0 in the order of their creation, and their errors also name their
    current server.

    Example:
        ```python
        ann = await cluster.client(0)
        bob = await cluster.client(1)
        await ann.emit("say", "hello")
        assert await bob.next("said") == "hello"
        ```
    """

    def __init__(self, connection: "Connection", waiter: Waiter) -> None:
        self._connection = connection
        self._waiter = waiter

    @property
    def socket(self) -> Any:
        """The underlying `socketio.Client`, which runs in threads.

        An event that has a handler there does not reach `next`.
        """
        return self._connection.socket

    async def emit(self, event: str, data: Any = None) -> None:
        """Emits an event, as soon as the client is connected.

        Args:
            event: The name of the event.
            data: The event's argument. A tuple is sent as several arguments, and `None` as none.

        Raises:
            ClusterError: If the client is not connected within the cluster's `timeout`.

        Example:
            ```python
            await ann.emit("say", "hello")
            ```
        """
        await self._emit(event, data, None)

    async def emit_with_ack(self, event: str, data: Any = None) -> Any:
        """Emits an event, and waits for its acknowledgement.

        Args:
            event: The name of the event.
            data: The event's argument. A tuple is sent as several arguments, and `None` as none.

        Returns:
            The acknowledgement's argument, a tuple if it has several, or `None` if it has none.

        Raises:
            ClusterError: If the connection or the acknowledgement takes longer than the cluster's
                `timeout`.

        Example:
            ```python
            assert await ann.emit_with_ack("say", "hello") == "ok"
            ```
        """
        responses: list[tuple[Any, ...]] = []
        await self._emit(event, data, lambda *args: responses.append(args))
        await self._waiter.until(
            lambda: responses,
            lambda: f'{self._subject()} got no acknowledgement of "{event}"',
        )
        return _unpack(responses[0])

    async def next(self, event: str) -> Any:
        """Takes the oldest buffered event with this name, or waits for one.

        Args:
            event: The name of the event.

        Returns:
            The event's argument, a tuple if it has several, or `None` if it has none.

        Raises:
            ClusterError: After the cluster's `timeout`, or if more than 100,000 events were
                buffered.

        Example:
            ```python
            assert await bob.next("said") == "hello"
            ```
        """
        connection = self._connection
        await self._waiter.until(
            lambda: connection.is_full or connection.count(event),
            lambda: (
                f'{connection.server.id}: no event "{event}" came to {connection.name}; '
                f"other events: {connection.names() or 'none'}"
            ),
        )
        self._check_full()
        return _unpack(connection.take(event))

    def count(self, event: str) -> int:
        """Counts the buffered events with this name, without waiting.

        Args:
            event: The name of the event.

        Returns:
            The number of received events that `next` has not taken.

        Raises:
            ClusterError: If more than 100,000 events were buffered.

        Example:
            ```python
            assert ann.count("error") == 0
            ```
        """
        self._check_full()
        return self._connection.count(event)

    async def _emit(self, event: str, data: Any, callback: Callable[..., None] | None) -> None:
        connection = self._connection
        await self._waiter.until(
            connection.is_connected, lambda: f"{self._subject()} is not connected"
        )
        connection.socket.emit(event, data, namespace=connection.namespace, callback=callback)

    def _subject(self) -> str:
        return f"{self._connection.server.id}: {self._connection.name}"

    def _check_full(self) -> None:
        if self._connection.is_full:
            raise self._waiter.error(
                f"{self._subject()} has received more than {MAX_EVENTS} events that the "
                "test has not taken"
            )


class Connection:
    def __init__(
        self,
        name: str,
        server: Server,
        successor: Callable[[Server], Server],
        trace: Trace,
        namespace: str,
        options: dict[str, Any],
    ) -> None:
        self.name = name
        self.server = server
        self.namespace = namespace
        # The outcome of the first attempt to connect.
        self.has_connected = False
        self.refusal: str | None = None
        self.is_full = False
        self._successor = successor
        self._trace = trace
        self._events: dict[str, deque[tuple[Any, ...]]] = {}
        self._size = 0
        self._lock = threading.Lock()
        self._is_closed = False
        self._connect_options = {name: options[name] for name in CONNECT_OPTIONS if name in options}
        self._session = _http_session()
        self.socket = _official_client(
            self._session,
            {name: value for name, value in options.items() if name not in CONNECT_OPTIONS},
        )
        # By itself, the client reorders events, and separates them from their binary attachments.
        Receiver.of(self.socket)
        self.socket.on("*", self._on_event, namespace)
        self.socket.on("connect", lambda: self._note("has connected"), namespace)
        self.socket.on("disconnect", lambda *_: self._note("has disconnected"), namespace)
        self.socket.on("connect_error", self._on_refusal, namespace)

    def connect(self, timeout: float) -> None:
        # Reconnections call this too, and would give the server only 1 s.
        self.socket.connect = functools.partial(self.socket.connect, wait_timeout=timeout)
        self.socket.start_background_task(self._connect)

    def is_connected(self) -> bool:
        return (
            self.socket.connected
            and self.namespace in self.socket.namespaces
            and not self.server.is_ending
        )

    def count(self, event: str) -> int:
        with self._lock:
            return len(self._events.get(event, ()))

    def names(self) -> str:
        with self._lock:
            return ", ".join(f'"{event}"' for event in self._events)

    def take(self, event: str) -> tuple[Any, ...]:
        with self._lock:
            args = self._events[event].popleft()
            self._size -= 1
            if not self._events[event]:
                del self._events[event]
            return args

    def close(self) -> None:
        """Ends the reconnections. The connection ends with its server."""
        self._is_closed = True
        self.socket.reconnection = False
        self.socket.reconnection_attempts = 1

    def release_sockets(self) -> None:
        """The client leaves the sockets of a broken connection open, which fails tests that treat
        warnings as errors.
        """
        if websocket := self.socket.eio.ws:
            with contextlib.suppress(AttributeError):
                # Its reader may close it at the same time.
                websocket.shutdown()
        self._session.close()

    def _connect(self) -> None:
        try:
            self.socket.connect(self._url, namespaces=[self.namespace], **self._connect_options)
            self.has_connected = True
        except Exception as error:
            self.refusal = self.refusal or str(error)

    def _url(self) -> str:
        self.release_sockets()
        self.server = self._successor(self.server)
        return self.server.url

    def _on_event(self, event: str, *args: Any) -> None:
        with self._lock:
            self.is_full = self.is_full or self._size == MAX_EVENTS
            if not self.is_full:
                self._events.setdefault(event, deque()).append(args)
                self._size += 1

    def _on_refusal(self, *args: Any) -> None:
        self.refusal = str(_unpack(args))

    def _note(self, text: str) -> None:
        if not self._is_closed:
            self._trace.add(self.server.id, f"{self.name} {text}")


def _http_session() -> Any:
    if not all(map(importlib.util.find_spec, ["requests", "websocket"])):
        raise ImportError(
            "`cluster.client` needs the official client: run `pip install "
            '"python-socketio[client]"`'
        )
    session = importlib.import_module("requests").Session()
    session.trust_env = False
    return session


def _official_client(session: object, options: dict[str, Any]) -> Any:
    # Lost connections are expected, and the trace has them.
    quiet = logging.Logger("roomcast.testing", logging.CRITICAL)
    defaults = {
        "reconnection_delay": 0.05,
        "reconnection_delay_max": 0.2,
        "randomization_factor": 0,
        "handle_sigint": False,
        "engineio_logger": quiet,
        "http_session": session,
        # The list of exceptions counts only beside a proxy. Without both, one from the environment
        # would be used.
        "websocket_extra_options": {"http_proxy_host": HOST, "http_no_proxy": [HOST]},
    }
    return importlib.import_module("socketio").Client(**{**defaults, **options})


def _unpack(args: tuple[Any, ...]) -> Any:
    return args if len(args) > 1 else args[0] if args else None
