"""gunicorn. A worker ends after SIGTERM, a reload or `max_requests`.

The hook starts only a synchronous manager, so a worker of `-k asgi` joins on first use. That worker
and the eventlet worker of older versions go on accepting for up to a second in a reload, and refuse
those clients with status 503.
"""

import contextlib
import functools
import os
import socket
import sys
from typing import Any

from .._lifecycle.shutdown_times import STEP_SECONDS
from .._patches import patch, patch_object
from .._patches.inspections import GUNICORN_GEVENT, GUNICORN_WORKER
from .._private import Environ, Function
from .._runtime import run
from .accept_queue import close_port
from .base import (
    BOOT_FAILURE,
    BOOT_PATIENCE_SECONDS,
    Found,
    Scene,
    WebServer,
    descriptors_of,
    loaded,
    sigterm_owner,
    workers,
)

BASE = "gunicorn.workers.base"
DEFAULT_GRACEFUL_TIMEOUT_SECONDS = 30


class Gunicorn(WebServer):
    def __init__(self) -> None:
        self._own: Any = None
        # The limit of requests, if the managers decide when the worker is recycled.
        self._max_requests = sys.maxsize

    def hook(self, async_mode: str | None) -> None:
        # Each kind of worker has its own main loop, and all begin each round with this method.
        def on_round(notify: Function, own: Any) -> None:
            notify(own)
            if self._own is None and own.pid == os.getpid():
                self._own = own
                self._start(own)
            elif own is self._own:
                self._check_limit(own)

        patch("gunicorn.workers.base.Worker", notify=on_round)

    def find(self, scene: Scene) -> Found | None:
        # Its control socket is not among these. All applications of a user may share that one.
        if own := self.worker():
            return Found(descriptors_of(lambda: own.sockets), own.pid == os.getpid())
        if master := sigterm_owner("gunicorn.arbiter", "Arbiter"):
            return Found(descriptors_of(lambda: master.LISTENERS), is_worker=False)
        return None

    def on_fork(self) -> None:
        self._own = None
        self._max_requests = sys.maxsize

    def signals_to_hold(self) -> list[int] | None:
        return [] if sigterm_owner(BASE, "Worker") else None

    def is_ending(self) -> bool:
        return not getattr(self.worker(), "alive", True)

    def stop_accepting(self) -> None:
        """A gevent worker notices its end up to a second late. Its port is closed here, and not
        only paused, because the close serves the accept queue, which all workers share.
        """
        main = Scene(None).call(GUNICORN_GEVENT) if self.is_ending() else None
        with GUNICORN_GEVENT.reading():
            for server in main["servers"] if main else ():
                # A gevent server is not thread-safe.
                if server.loop is loaded("gevent", "get_hub")().loop:
                    server.close()
                    # The handshakes from that queue are not to be refused.
                    loaded("gevent", "sleep")(STEP_SECONDS)

    def grace_seconds(self) -> float | None:
        return self.graceful_timeout() if self.is_ending() else None

    def reloads_without_overlap(self) -> bool:
        return BASE in sys.modules

    def local_address(self, environ: Environ) -> Any:
        return environ["gunicorn.socket"].getsockname()

    def graceful_timeout(self) -> float:
        own = self.worker()
        return float(own.cfg.graceful_timeout if own else DEFAULT_GRACEFUL_TIMEOUT_SECONDS)

    def has_siblings(self) -> bool:
        own = self.worker()
        return bool(own and own.cfg.workers > 1)

    def keep_alive(self) -> bool:
        """Keeps the master from killing a worker that waits. Returns whether it is to go on."""
        if own := self.worker():
            own.tmp.notify()
        return not self.is_ending()

    def worker(self) -> Any:
        """gunicorn's object for this process, or `None`."""
        if own := self._own or sigterm_owner(BASE, "Worker"):
            return own
        # An asynchronous worker has another signal handler.
        main = Scene(None).call(GUNICORN_WORKER)
        return main and main.get("self")

    def _start(self, own: Any) -> None:
        """Runs in each worker once it has the application, with or without preloading."""
        users_hook = own.cfg.worker_exit

        def worker_exit(master: Any, own: Any) -> None:
            # gunicorn knows nothing of forwarded clients, and can miscount WebSockets. Once the
            # main thread has ended, some versions of Python start no threads for handlers.
            for worker in workers.served(is_async=False):
                run(worker.shutdown.release_clients())
            users_hook(master, own)

        own.cfg.set("worker_exit", worker_exit)
        _close_port_early(own)
        _serve_queue_in_greenlets(own)
        worker = workers.newest(is_async=False)
        if worker is None:
            return
        worker.on_hook(self.graceful_timeout() + BOOT_PATIENCE_SECONDS)
        if not run(worker.boot(self.keep_alive)):
            sys.exit(BOOT_FAILURE)
        if workers.have_state():
            self._max_requests = own.max_requests
            own.max_requests = sys.maxsize

    def _check_limit(self, own: Any) -> None:
        is_due = own.alive and own.nr >= self._max_requests
        if is_due and workers.may_be_recycled(self.has_siblings()):
            own.log.info("Autorestarting worker after %s requests.", own.nr)
            own.alive = False


def _close_port_early(own: Any) -> None:
    """A worker with threads stops accepting, but keeps its port open until its clients have gone.
    New requests would wait for that, and then be reset.
    """

    def set_accepting(set_accept_enabled: Function, is_enabled: bool) -> None:
        set_accept_enabled(is_enabled)
        if is_enabled or own.alive:
            return
        for listener in [it for it in own.sockets if it.sock]:
            for connection in close_port([listener], listener.close):
                # Its client may have left.
                with contextlib.suppress(OSError):
                    own.accept(_Accepted(connection))

    patch_object("gunicorn.workers.gthread.ThreadWorker", own, set_accept_enabled=set_accepting)


def _serve_queue_in_greenlets(own: Any) -> None:
    """A gevent worker closes its port in time, but resets the connections in the accept queue."""
    if not hasattr(own, "server_class"):
        return

    def close_server(close: Function, server: Any) -> None:
        if not server.closed and server.socket.fileno() in [it.fileno() for it in own.sockets]:
            listener = server.socket
            server.stop_accepting()
            # A new handler begins by asking the listener for its address.
            sys.modules["gevent"].sleep(0)
            for connection in close_port([listener], listener.close):
                if own.server_class is None:
                    server.set_handle(functools.partial(own.handle, connection))
                # Its client may have left.
                with contextlib.suppress(OSError):
                    server.do_handle(connection, connection.getpeername())
        close(server)

    patch("gevent.baseserver.BaseServer", close=close_server)


class _Accepted:
    """Passes a connection to a worker, as its listener would."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self.getsockname = connection.getsockname

    def accept(self) -> tuple[socket.socket, Any]:
        return self._connection, self._connection.getpeername()


gunicorn = Gunicorn()
