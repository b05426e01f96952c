"""The sending direction of the TCP connection of a WebSocket or a response."""

import _socket
import asyncio
import dataclasses
from collections.abc import Callable
from typing import Protocol


class _HasDescriptor(Protocol):
    def fileno(self) -> int: ...


@dataclasses.dataclass(frozen=True)
class Outlet:
    socket: _HasDescriptor
    # Whether the web server holds data that the system has not taken yet.
    is_writing: Callable[[], bool] = lambda: False

    @classmethod
    def of(cls, transport: asyncio.WriteTransport) -> "Outlet | None":
        """With TLS, the transport does not show all its unsent data."""
        socket = transport.get_extra_info("socket")
        if socket is None or transport.get_extra_info("sslcontext"):
            return None
        return cls(socket, lambda: transport.get_write_buffer_size() > 0)

    def end(self) -> None:
        """Closes only this direction, so that the system still sends its data.

        It bypasses the web server, whose own later writes then fail as on any broken connection.
        """
        self._shut_down(_socket.SHUT_WR)

    def abort(self) -> None:
        """Also ends the reads and writes that are blocked."""
        self._shut_down(_socket.SHUT_RDWR)

    def _shut_down(self, directions: int) -> None:
        descriptor = self.socket.fileno()
        if descriptor < 0:
            raise ConnectionError("the socket has closed")
        borrowed = _socket.socket(fileno=descriptor)
        try:
            borrowed.shutdown(directions)
        finally:
            borrowed.detach()
