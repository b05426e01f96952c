"""Finds the connection on which a web server writes a response.

A connection outlasts its response, and behind a proxy it then serves other clients. So an outlet
from here reports `is_writing` only until the web server reads the next request. Connections with
HTTP/2 are shared at all times, and have no outlet.
"""

import asyncio
import contextlib
import select
from collections.abc import Callable

from .._private import Environ
from .asgi import owner_of
from .outlet import Outlet


def outlet_of_response(environ: Environ) -> Outlet | None:
    """Call it before the response is written. A WSGI server does not tell whether it is writing."""
    for find in (_uvicorn, _aiohttp, _sanic, _tornado, _wsgi):
        # For the request of another web server, or a connection that has closed.
        with contextlib.suppress(AttributeError, KeyError, OSError, TypeError):
            return find(environ)
    return None


def _uvicorn(environ: Environ) -> Outlet | None:
    cycle = owner_of(environ["asgi.receive"], environ["asgi.send"], "uvicorn.")
    transport = cycle.transport
    if transport.get_protocol().cycle is not cycle:
        return None
    return _of(transport, lambda: getattr(transport.get_protocol(), "cycle", None) is cycle)


def _aiohttp(environ: Environ) -> Outlet | None:
    protocol = environ["aiohttp.request"].protocol
    requests = protocol._request_count
    return _of(protocol.transport, lambda: protocol._request_count == requests)


def _sanic(environ: Environ) -> Outlet | None:
    transport = environ["sanic.request"].transport
    state = transport.get_protocol().state
    requests = state["requests_count"]
    return _of(transport, lambda: state["requests_count"] == requests)


def _tornado(environ: Environ) -> Outlet | None:
    # Each request has its own, and the next one is read after this future.
    connection = environ["tornado.handler"].request.connection
    stream, written = connection.stream, connection._finish_future
    return stream.socket and Outlet(stream.socket, lambda: stream.writing() and not written.done())


def _wsgi(environ: Environ) -> Outlet | None:
    if not environ["SERVER_PROTOCOL"].startswith("HTTP/1"):
        return None
    socket = environ.get("gunicorn.socket") or environ.get("werkzeug.socket")
    # gevent and eventlet read the request from a file over their socket.
    return Outlet(socket or environ["wsgi.input"].rfile.raw._sock)


def _of(transport: asyncio.WriteTransport, is_latest: Callable[[], bool]) -> Outlet | None:
    socket = transport.get_extra_info("socket")
    has_tls = bool(transport.get_extra_info("sslcontext"))

    def is_writing() -> bool:
        if socket.fileno() < 0 or not is_latest():
            return False
        # With TLS, the transport does not show all its unsent data.
        return _is_full(socket.fileno()) if has_tls else transport.get_write_buffer_size() > 0

    return socket and Outlet(socket, is_writing)


def _is_full(descriptor: int) -> bool:
    if not hasattr(select, "poll"):
        # On Windows. Elsewhere, `select` fails for descriptors above 1023.
        return not select.select([], [descriptor], [], 0)[1]
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT)
    return not poller.poll(0)
