"""Moves WebSockets between gunicorn's workers with threads or gevent: see `movable.py`."""

import _socket
import contextlib
import functools
import io
import os
import socket
from collections.abc import Iterator
from typing import Any

from .._patches.inspections import GUNICORN_GEVENT
from .._private import Environ, Headers
from .._runtime import call, run
from .base import Scene, loaded
from .gunicorn import gunicorn
from .movable import UNMOVABLE, Arrival, Details, Send, Serve, port_of

THREADS = "gunicorn.workers.gthread"
GEVENT = "gunicorn.workers.ggevent"


def arrival(handshake: Environ, async_mode: str) -> Arrival | None:
    if async_mode == "threading" or (async_mode == "gevent" and _has_gevent()):
        with contextlib.suppress(*UNMOVABLE):
            connection = _plain_socket(handshake)
            adopt = functools.partial(_adopt, type(connection))
            return Arrival(port_of("gunicorn", connection), adopt)
    return None


async def depart(environ: Environ, send: Send) -> bool:
    try:
        connection = _plain_socket(environ)
        port = port_of("gunicorn", connection)
        # gunicorn shuts its socket down after the request, and miscounts one that is closed.
        substitute = _socket.socket(connection.family)
    except UNMOVABLE:
        return False
    with contextlib.closing(substitute):
        if not send(port, connection.fileno(), {}):
            return False
        if _has_gevent():
            _leave_poller(connection.fileno())
        os.dup2(substitute.fileno(), connection.fileno(), inheritable=False)
    await call(_end_without_response)
    return True


def _end_without_response() -> None:
    """Engine.IO does the same after a WebSocket."""
    raise StopIteration


def _leave_poller(descriptor: int) -> None:
    """libev relies on `close` for this, which has no effect while another copy is open. It would
    rebuild its whole poller at the client's next message.
    """
    with contextlib.suppress(*UNMOVABLE):
        epoll = loaded("gevent.monkey", "get_original")("select", "epoll")
        with epoll.fromfd(os.dup(loaded("gevent", "get_hub")().loop.fileno())) as poller:
            poller.unregister(descriptor)


async def _adopt(
    kind: type[socket.socket], passed: _socket.socket, environ: Environ, _: Details, serve: Serve
) -> None:
    head: list[str] = []

    def start_response(status: str, headers: Headers) -> None:
        head.extend([f"HTTP/1.1 {status}", *map(": ".join, headers), "Connection: close"])

    with kind(fileno=passed.detach()) as connection, _counted(connection):
        connection.setblocking(True)
        environ.update({"gunicorn.socket": connection, "wsgi.input": io.BytesIO()})
        try:
            with contextlib.suppress(StopIteration, ConnectionError):
                chunks = run(serve(environ, start_response))
                if head:
                    body = b"".join(chunks)
                    head.append(f"Content-Length: {len(body)}\r\n\r\n")
                    connection.sendall("\r\n".join(head).encode("latin-1") + body)
        finally:
            # A `close` would wait for the thread that reads.
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def _counted(connection: socket.socket) -> Iterator[None]:
    """Makes a connection count toward `worker_connections`, and a shutdown wait for it.

    It takes no thread of the pool, where it could wait for as long as other WebSockets last.
    """
    if _has_gevent():
        _join_pool(connection.getsockname())
        yield
        return
    _count(gunicorn.worker(), 1)
    try:
        yield
    finally:
        _count(gunicorn.worker(), -1)


def _count(own: Any, change: int) -> None:
    def apply() -> None:
        own.nr_conns += change

    if not hasattr(own, "method_queue"):
        apply()
    elif own.poller.get_map() is not None:  # the main loop has not ended
        own.method_queue.defer(apply)


def _join_pool(address: Any) -> None:
    """Each listener has a pool, which a greenlet leaves at its end."""
    main = Scene(None).call(GUNICORN_GEVENT)
    names = [address]
    if isinstance(address, tuple):
        names += [("0.0.0.0", address[1]), ("::", address[1], 0, 0)]
    # A full pool has already stopped its listener.
    with contextlib.suppress(*UNMOVABLE, loaded("gevent.pool", "PoolFull")):
        for server in main["servers"] if main else ():
            if server.address in names:
                server.pool.add(loaded("gevent", "getcurrent")(), blocking=False)
                return


def _plain_socket(environ: Environ) -> socket.socket:
    connection: socket.socket = environ["gunicorn.socket"]
    own = gunicorn.worker()
    has_threads = isinstance(own, loaded(THREADS, "ThreadWorker") or ())
    is_known = _has_gevent() or (has_threads and hasattr(own, "nr_conns"))
    is_plain = not own.cfg.is_ssl and environ["SERVER_PROTOCOL"].startswith("HTTP/1")
    # Middleware may have wrapped the socket, or accepted the WebSocket.
    is_unused = type(connection).__name__ == "socket" and "wsgi.websocket" not in environ
    if not (is_known and is_plain and is_unused):
        raise ValueError("this connection cannot move")
    return connection


def _has_gevent() -> bool:
    kind = loaded(GEVENT, "GeventWorker")
    return kind is not None and isinstance(gunicorn.worker(), kind)
