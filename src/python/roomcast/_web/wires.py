"""Writes batches to the connection of a WebSocket, past the library that frames its messages.

A connection has no wire if a private member is missing, or if foreign code would see its messages.
"""

import contextlib
import functools
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from .._private import is_defined_in, module_of
from .._writes.batch import Batch, Deflate, Encoder
from .._writes.slow_paths import FRAME_LOG, WEB_SERVER, Obstacle, wrapped_by
from .asgi import behind_known_wrappers
from .outlet import Outlet

# A `send` from these packages is no wrapper.
_WEB_SERVERS = ("builtins", "daphne", "eventlet", "granian", "hypercorn", "sanic", "uvicorn")


class Wire(ABC):
    @abstractmethod
    def write(self, batch: Batch) -> bool:
        """Never waits. Refuses the batch if the connection is closing, or still has unsent data."""

    def append(self, batch: Batch) -> bool:
        """Like `write`, for a caller that waits under backpressure. It may follow unsent data."""
        return self.write(batch)

    def drain(self) -> None:  # noqa: B027
        """Returns when the library may write again."""


def wire_of(websocket: Any) -> Wire | Obstacle:
    """For a driver's WebSocket that has sent its first message."""
    if getattr(websocket, "is_forwarded", False):
        wire: Wire = websocket.wire
        return wire
    for find in (_of_uvicorn, _of_simple_websocket, _of_gevent_websocket):
        try:
            _expect_own(type(websocket).send, "engineio.")
            return find(websocket)
        except _Observed as observed:
            return observed.obstacle
        except (AttributeError, ImportError, KeyError, TypeError, ValueError):
            continue
    return WEB_SERVER


class _Observed(Exception):
    def __init__(self, obstacle: Obstacle) -> None:
        self.obstacle = obstacle


class _TransportWire(Wire):
    def __init__(
        self, transport: Any, is_open: Callable[[], bool], deflate: Deflate | None
    ) -> None:
        _expect(is_open())
        self._transport = transport
        self._is_open = is_open
        self._encoder = Encoder(deflate)

    def write(self, batch: Batch) -> bool:
        transport = self._transport
        if transport.is_closing() or transport.get_write_buffer_size() or not self._is_open():
            return False
        transport.write(self._encoder.encode(batch))
        return True

    def append(self, batch: Batch) -> bool:
        if self._transport.is_closing() or not self._is_open():
            return False
        if self._transport.get_write_buffer_size():
            self._encoder.on_backpressure()
        self._transport.write(self._encoder.encode(batch))
        return True


class _GeventWire(Wire):
    def __init__(self, socket: Any, is_open: Callable[[], bool], deflate: Deflate | None) -> None:
        import gevent.socket

        _expect(isinstance(socket, gevent.socket.socket) and is_open())
        self._socket = socket
        self._is_open = is_open
        self._encoder = Encoder(deflate)
        self._send_now: Callable[[bytes], int] = (
            functools.partial(socket.send, timeout=0.0)
            if type(socket) is gevent.socket.socket
            else self._encrypt_now
        )
        # The greenlet that writes what the system did not take at once.
        self._sender: Any = None

    def write(self, batch: Batch) -> bool:
        if self._sender is not None or not self._is_open():
            return False
        data = self._encoder.encode(batch)
        try:
            # TLS takes one record at a time.
            while data:
                data = data[self._send_now(data) :]
        except OSError:
            import gevent

            self._encoder.on_backpressure()
            self._sender = gevent.spawn(self._send_rest, data)
        return True

    def drain(self) -> None:
        if self._sender is not None:
            self._sender.join()

    def _encrypt_now(self, data: bytes) -> int:
        """With TLS, gevent's `send` waits despite its timeout."""
        if (tls := getattr(self._socket, "_sslobj", None)) is None:
            raise BlockingIOError
        return int(tls.write(data))

    def _send_rest(self, data: bytes) -> None:
        try:
            if self._is_open():
                self._socket.sendall(data)
        except Exception:
            # No message may follow the gap.
            with contextlib.suppress(OSError):
                Outlet(self._socket).abort()
        finally:
            self._sender = None


def _of_uvicorn(websocket: Any) -> Wire:
    send = behind_known_wrappers(websocket.asgi_send)
    if isinstance(visit := getattr(send, "__self__", None), Wire):
        return visit  # another server has the connection, for `sticky`
    _expect("uvicorn" in sys.modules)
    _expect_own(send, "uvicorn.protocols.websockets.")
    protocol = send.__self__
    transport = protocol.transport
    # With HTTP/2, a WebSocket would not have the connection for itself.
    _expect(protocol.scope["http_version"] == "1.1")
    if is_defined_in(send, "uvicorn.protocols.websockets.wsproto_impl"):
        return _TransportWire(transport, *_of_wsproto(protocol.conn))
    if is_defined_in(send, "uvicorn.protocols.websockets.websockets_impl"):
        _expect_own(protocol.send, "websockets.")
        return _TransportWire(transport, *_of_websockets(protocol))
    _expect_own(protocol.conn.send_text, "websockets.")
    return _TransportWire(transport, *_of_websockets(protocol.conn))


def _of_simple_websocket(websocket: Any) -> Wire:
    server = websocket.ws
    _expect_own(server.send, "simple_websocket.")
    # Older versions have the second name.
    is_open, deflate = _of_wsproto(getattr(server, "ws", None) or server.conn)
    return _GeventWire(server.sock, lambda: server.connected and is_open(), deflate)


def _of_gevent_websocket(websocket: Any) -> Wire:
    server = websocket._sock
    _expect_own(server.send, "geventwebsocket.")
    _expect_own(server.send_frame, "geventwebsocket.")
    # Only forks of this package compress.
    _expect(not getattr(server, "do_compress", False))
    return _GeventWire(server.handler.socket, lambda: not server.closed, None)


def _of_websockets(protocol: Any) -> tuple[Callable[[], bool], Deflate | None]:
    if protocol.debug:
        raise _Observed(FRAME_LOG)
    deflate = None
    if extension := _deflate_in(protocol.extensions):
        context = None if extension.local_no_context_takeover else extension.encoder
        deflate = Deflate(extension.local_max_window_bits, context)
    return _open_check(protocol), deflate


def _of_wsproto(protocol: Any) -> tuple[Callable[[], bool], Deflate | None]:
    _expect_own(protocol.send, "wsproto")
    deflate = None
    if extension := _deflate_in(protocol.connection._proto.extensions):
        _expect(extension._compressor or extension.server_no_context_takeover)
        deflate = Deflate(extension.server_max_window_bits, extension._compressor)
    return _open_check(protocol.connection), deflate


def _deflate_in(extensions: list[Any]) -> Any:
    _expect([it.name for it in extensions] in ([], ["permessage-deflate"]))
    return extensions[0] if extensions else None


def _open_check(protocol: Any) -> Callable[[], bool]:
    open_state = type(protocol.state).OPEN
    return lambda: protocol.state is open_state


def _expect_own(function: object, package: str) -> None:
    if not is_defined_in(function, package):
        module = module_of(function)
        _expect(module.partition(".")[0] not in _WEB_SERVERS)
        raise _Observed(wrapped_by(module, "the `send` of WebSockets"))


def _expect(holds: object) -> None:
    if not holds:
        raise ValueError("this connection cannot take batches")
