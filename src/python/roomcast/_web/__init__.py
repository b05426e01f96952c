"""One module for each web server, which reports its facts and hooks into its start and end.

An application's addresses are those of its web server's sockets. Under aiohttp, Daphne and Granian,
all listening sockets of the event loop count, and under an unknown web server those of the process.
"""

import contextlib
import signal
import threading
from typing import Any

from .._lifecycle.listeners import listening
from .._private import Environ
from .aiohttp import Aiohttp
from .base import Abort, Found, Scene, WebServer, Worker, workers
from .daphne import Daphne
from .generic import Generic
from .generic import is_in_request as is_in_request
from .granian import Granian
from .greenlets import Greenlets
from .gunicorn import gunicorn
from .hypercorn import Hypercorn
from .outlet import Outlet
from .sanic import Sanic
from .tornado import Tornado
from .uvicorn import Uvicorn
from .uwsgi import Uwsgi
from .werkzeug import Werkzeug

# The first one that is found counts. uvicorn comes late, because it often serves only metrics.
_ALL: list[WebServer] = [
    gunicorn,
    Uwsgi(),
    Hypercorn(),
    Granian(),
    Daphne(),
    Sanic(),
    Aiohttp(),
    Tornado(),
    Werkzeug(),
    Greenlets(),
    Uvicorn(),
    Generic(),
]
# For the request or the WebSocket of another web server.
_FOREIGN = (AttributeError, KeyError, OSError, TypeError)


def add_worker(worker: Worker) -> None:
    workers.add(worker)
    hook(worker.internals.eio.async_mode if worker.internals else None)


def hook(async_mode: str | None = None) -> None:
    for server in _ALL:
        server.hook(async_mode)


def find(worker: Worker | None) -> Found:
    """The web server of this process. Without one, any listening socket may be its future one."""
    scene = Scene(worker)
    return next(filter(None, (server.find(scene) for server in _ALL)), Found(is_worker=False))


def has_worker() -> bool:
    """Whether this process serves requests."""
    found = [find(worker) for worker in list(workers.all)] or [find(None)]
    return any(it.is_worker and it.listeners() for it in found)


def is_late(worker: Worker) -> bool:
    """Whether a manager is created after the startup, so that other workers may not do the same."""
    if is_in_request() or any(it.is_accepting() for it in list(workers.all) if it is not worker):
        return True
    if threading.current_thread() is threading.main_thread():
        return False
    # A pool of threads runs some requests.
    found = find(worker)
    return found.is_worker and bool(listening(found.listeners()))


def on_fork() -> None:
    for server in _ALL:
        server.on_fork()


def signals_to_hold() -> list[int]:
    known = (server.signals_to_hold() for server in _ALL)
    return next((signals for signals in known if signals is not None), [signal.SIGTERM])


def skips_exit_handlers() -> bool:
    return any(server.skips_exit_handlers() for server in _ALL)


async def close_ports(deadline: float, is_async: bool) -> None:
    for server in (it for it in _ALL if it.closes_with_asyncio == is_async):
        # Another version may have other names.
        with contextlib.suppress(AttributeError):
            await server.close_ports(deadline)


def is_ending() -> bool:
    return any(server.is_ending() for server in _ALL)


def stop_accepting() -> None:
    for server in _ALL:
        server.stop_accepting()


def grace_seconds() -> float | None:
    return next(filter(None, (server.grace_seconds() for server in _ALL)), None)


def reloads_without_overlap() -> bool:
    return any(server.reloads_without_overlap() for server in _ALL)


def client_address(environ: Environ) -> str:
    """Engine.IO's asynchronous drivers report the loopback address for every client."""
    for server in _ALL:
        with contextlib.suppress(*_FOREIGN):
            if (address := server.client_address(environ)) is not None:
                return str(address)
    return ""


def local_address(environ: Environ) -> int | str | None:
    """The port or the path on which a request has arrived, if the web server tells."""
    for server in _ALL:
        with contextlib.suppress(*_FOREIGN, ValueError):
            if address := server.local_address(environ):
                return address if isinstance(address, str) else int(address[1] or 0) or address[0]
    return None


def outlet_of(websocket: Any) -> Outlet | None:
    """The TCP connection of a driver's WebSocket, where the web server exposes it."""
    for server in _ALL:
        with contextlib.suppress(*_FOREIGN):
            if outlet := server.outlet(websocket):
                return outlet
    return None


def abort_of(websocket: Any) -> Abort | None:
    """Drops the TCP connection of a driver's WebSocket, where the web server exposes it."""
    for server in _ALL:
        with contextlib.suppress(*_FOREIGN):
            if abort := server.abort(websocket):
                return abort
    return None
