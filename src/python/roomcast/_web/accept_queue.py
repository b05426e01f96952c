"""Closes a port without resetting the connections in its accept queue.

A proxy has already sent requests over them.

With `SO_REUSEPORT`, a connection that arrives in the instant of the close can still be reset. Under
Tornado's `fork_processes`, the parent keeps the port open, and its queue is reset when that ends.
"""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from .. import _native
from .._errors import warn_once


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
    connecting = connect_all(late)
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(connecting, _native.REQUEST_SECONDS)


def connect_all(attempts: Iterable[Awaitable[object]]) -> asyncio.Future[Any]:
    """Hands queued connections to a web server, and warns if its interface has changed."""

    def check(task: asyncio.Future[object]) -> None:
        error = None if task.cancelled() else task.exception()
        # Other errors are ordinary: a client may have left, or fail its TLS handshake.
        if isinstance(error, AttributeError | TypeError):
            warn_once(
                "a shutdown resets queued requests with this version of the web server "
                f"({error}). Update roomcast and the web server"
            )

    tasks = [asyncio.ensure_future(attempt) for attempt in attempts]
    for task in tasks:
        task.add_done_callback(check)
    return asyncio.gather(*tasks, return_exceptions=True)
