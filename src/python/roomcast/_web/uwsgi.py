"""uWSGI. It binds its sockets, loads the application in its master, and forks from C.

SIGINT and SIGTERM end a worker at once. After SIGHUP, it stops accepting, and exits when its
requests have finished. So a worker sends itself SIGHUP while the real signal is held back.

- Without `--die-on-term`, uWSGI 2.0 reloads at SIGTERM. With the hook `gracefully_kill_them_all`, a
  request may outlast the drain and emit as a job, and systemd needs `KillMode=mixed`.
- The master kills the router of `--http` with all its connections.
- A later import of `uwsgidecorators` replaces roomcast's `post_fork_hook`. The port then stays
  open, and only workers that have joined wait for their requests.
- The port also stays open under the Emperor.
- With threads, any signal aborts a blocked write of the main thread, also without roomcast.
- With `--skip-atexit`, or before 2.0.27, a worker with threads accepts until it exits.
"""

import contextlib
import importlib
import inspect
import math
import os
import signal
import socket
import sys
import threading
import time

from .. import _native
from .._lifecycle.shutdown_times import STEP_SECONDS, drain_seconds
from .._patches import patch
from .._private import Function
from .._runtime import TICK_SECONDS, run
from . import supervisor, uwsgi_master
from .base import Found, Scene, WebServer, loaded, workers
from .last_requests import finish_requests


class Uwsgi(WebServer):
    closes_with_asyncio = False

    def __init__(self) -> None:
        self._watched_pid: int | None = None
        # The first caller of `close_ports` takes it for good.
        self._closing = threading.Lock()
        self._is_exiting = False

    def hook(self, async_mode: str | None) -> None:
        if _is_worker():
            self._start_watching()
        elif loaded("uwsgi", "worker_id"):

            def after_fork(users_hook: Function | None) -> None:
                self._start_watching()
                if users_hook:
                    users_hook()

            patch("uwsgi", post_fork_hook=after_fork)

    def find(self, scene: Scene) -> Found | None:
        if loaded("uwsgi", "worker_id") is None:
            return None
        sockets = loaded("uwsgi", "sockets")
        return Found(None if sockets is None else list(sockets), _is_worker())

    def signals_to_hold(self) -> list[int] | None:
        return _signals() if _is_worker() else None

    def skips_exit_handlers(self) -> bool:
        # It does while a request is running, and always with gevent.
        return _is_worker()

    async def close_ports(self, deadline: float) -> None:
        if not _is_worker():
            return
        deadline = min(deadline, time.monotonic() + drain_seconds())
        if self._closing.acquire(blocking=False):
            self._delay_exit()
            await self._stop_accepting(deadline)
        await finish_requests(self._is_busy, deadline, _sleep)

    def _start_watching(self) -> None:
        """A worker that has not joined the cluster has requests to finish too."""
        if self._watched_pid or not _may_watch():
            return
        self._watched_pid = os.getpid()
        with uwsgi_master.own_listeners() as listeners:
            for listener in listeners:
                supervisor.enlist_on(listener)
        _native.Signals.watch_master(uwsgi_master.pid())
        if _has_gevent():
            importlib.import_module("gevent").spawn(run, self._watch())
        else:
            threading.Thread(target=run, args=[self._watch()], name="roomcast", daemon=True).start()

    async def _watch(self) -> None:
        # uWSGI sets its own handlers just after the fork hook, so the first looks come quickly.
        pause = 0.001
        while True:
            await _sleep(pause)
            pause = min(1.2 * pause, TICK_SECONDS)
            # Unlike a thread, a greenlet survives a fork.
            if self._watched_pid != os.getpid() or self._closing.locked():
                return
            _native.Signals.hold(_signals())
            if _native.Signals.is_pending() and not workers.served(is_async=False):
                await self._end_without_server()

    async def _end_without_server(self) -> None:
        """The worker has not joined the cluster, but one of its last requests may do so."""
        try:
            await self.close_ports(math.inf)
            for worker in workers.served(is_async=False):
                await worker.shutdown.stop()
        finally:
            _native.Signals.release()

    def _is_master_ending(self) -> bool:
        if not self._watched_pid or self._is_ended_as_idle():
            return False
        return _native.Signals.is_master_interrupted() or uwsgi_master.is_ending_gracefully()

    def _is_ended_as_idle(self) -> bool:
        """With `--idle`, the master interrupts workers without requests, and keeps its port."""
        return (
            _native.Signals.is_master_interrupted()
            and _status() == "cheap"
            and uwsgi_master.may_idle()
        )

    async def _stop_accepting(self, deadline: float) -> None:
        """The last worker serves the accept queue, unless a reload leaves that to its successor."""
        with uwsgi_master.own_listeners() as listeners, contextlib.suppress(OSError):
            last = list(filter(supervisor.resign, listeners)) if self._is_master_ending() else []
            for listener in last:
                supervisor.ignore_handshakes(listener)
            # A worker that goes on accepting would spin on a stopped socket.
            for listener in last if _may_hang_up() else ():
                await self._serve_queue(listener, deadline)
        if _may_hang_up():
            os.kill(os.getpid(), signal.SIGHUP)

    async def _serve_queue(self, listener: socket.socket, deadline: float) -> None:
        """A Unix socket has no filter, so its queue may never be empty.

        It keeps that queue when it stops, but no longer shows it.
        """
        is_unix = listener.family == socket.AF_UNIX
        stop_at = time.monotonic() + _native.REQUEST_SECONDS if is_unix else deadline
        while (has_queue := supervisor.has_queue(listener)) and time.monotonic() < stop_at:
            await _sleep(STEP_SECONDS)
        supervisor.stop_listening(listener)
        if is_unix:
            await _sleep(STEP_SECONDS)
            while has_queue and self._is_busy() and time.monotonic() < deadline:
                await _sleep(STEP_SECONDS)

    def _delay_exit(self) -> None:
        """The worker exits only after the drain, which ends by releasing the held signal."""

        def at_exit(users_hook: Function | None) -> None:
            if not _has_gevent():
                _ignore_signals()
            self._is_exiting = True
            # With gevent, the application's own handler runs meanwhile.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                while _native.Signals.is_pending():
                    run(_sleep(STEP_SECONDS))
                run(_sleep(STEP_SECONDS))
            _ignore_signals()
            if users_hook:
                users_hook()

        patch("uwsgi", atexit=at_exit)

    def _is_busy(self) -> bool:
        # The status "cheap" hides whether requests are running.
        return not (self._is_exiting or _status() == "idle" or self._is_ended_as_idle())


def _status() -> str:
    uwsgi = sys.modules["uwsgi"]
    return os.fsdecode(uwsgi.workers()[uwsgi.worker_id() - 1]["status"])


def _ignore_signals() -> None:
    """They would interrupt the exit handlers. Only the main thread may ignore them."""
    with contextlib.suppress(ValueError):
        for number in _signals():
            signal.signal(number, signal.SIG_IGN)


def _is_worker() -> bool:
    """The master, mules and the spooler have the id 0."""
    worker_id = loaded("uwsgi", "worker_id")
    return bool(worker_id and worker_id())


def _signals() -> list[int]:
    """The master ends its workers with SIGINT, and reloads them with SIGHUP or SIGTERM."""
    return [signal.SIGINT, signal.SIGHUP, signal.SIGTERM]


def _may_watch() -> bool:
    # After monkey patching, a thread runs only in gevent's loop.
    has_threads = bool(loaded("uwsgi", "has_threads")) and inspect.isbuiltin(time.sleep)
    return (
        sys.platform == "linux"
        and _is_worker()
        and os.getppid() == uwsgi_master.pid()
        and threading.get_native_id() == os.getpid()
        and (has_threads or _has_gevent())
        and all(it.options.handle_shutdown and not it.is_async for it in list(workers.all))
    )


def _may_hang_up() -> bool:
    """Whether SIGHUP lets the requests finish, and then calls the exit hook."""
    if _has_gevent():
        return True
    # Older versions cancel their threads, which can deadlock.
    is_recent = tuple(loaded("uwsgi", "version_info")[:3]) >= (2, 0, 27)
    return is_recent and not uwsgi_master.options("skip-atexit|async")


def _has_gevent() -> bool:
    return loaded("uwsgi", "loop") in ("gevent", b"gevent")


async def _sleep(seconds: float) -> None:
    (importlib.import_module("gevent") if _has_gevent() else time).sleep(max(seconds, 0))
