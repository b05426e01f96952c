"""Closes a port without resetting the connections in its accept queue.

A proxy has already sent requests over them.
"""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterable
from typing import Any

from .. import _native


def close_port(listeners: Iterable[Any], close: Callable[[], object]) -> list[socket.socket]:
    """`close` closes these non-blocking sockets. Returns the connections that were waiting."""
    copies = []
    # A process without free descriptors could not accept those connections either.
    with contextlib.suppress(OSError):
        for listener in listeners if sys.platform != "win32" else ():
            copies.append(os.dup(listener.fileno()))
    close()
    return [socket.socket(fileno=it) for copy in copies for it in _native.close_listener(copy)]


def serve_each(
    connections: list[socket.socket], serve: Callable[[socket.socket, Any], object]
) -> None:
    """Calls `serve` with each connection and the address of its client."""
    for connection in connections:
        try:
            serve(connection, connection.getpeername())
        except OSError:
            connection.close()  # its client has left


async def adopt(connections: list[socket.socket], create_protocol: Any, tls: Any) -> None:
    """Serves these connections as a server of asyncio would."""
    loop = asyncio.get_running_loop()
    late = [loop.connect_accepted_socket(create_protocol, it, ssl=tls) for it in connections]
    # A client may have left, or fail or delay its TLS handshake.
    connecting = asyncio.gather(*late, return_exceptions=True)
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(connecting, _native.REQUEST_SECONDS)
