"""Keeps Sanic's manager running until its workers have drained.

When it ends, it shuts the listening socket down, and uvloop aborts the workers that still run.
"""

import contextlib
import functools
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .._errors import logger
from .._lifecycle.shutdown_times import CLIENTS_SECONDS, STEP_SECONDS, drain_seconds
from . import loaded, patch

if TYPE_CHECKING:
    from multiprocessing.process import BaseProcess

MANAGER = "sanic.worker.manager.WorkerManager"
PROCESS = "sanic.worker.process.WorkerProcess"

Method = Callable[..., object]


class _ImportWatch:
    """An import hook that loads nothing. It patches the manager during the import of Sanic."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name.startswith("sanic."):
            hook()


def hook_on_import() -> None:
    """The manager creates no Socket.IO server if the application does that in a listener."""
    # Not first, where a tool may expect the finder that it has just added.
    sys.meta_path.insert(1, _ImportWatch())
    hook()


def hook() -> None:
    _defer_signals()
    _wait_for_workers()


def _defer_signals() -> None:
    """Lets the manager handle a signal between its tasks.

    The handler shares their connection to the workers' states, which would crash the manager. It
    would also miss the workers that are yet to start.
    """
    deferred: list[Callable[[], object]] = []
    busy_pid: int | None = None
    is_signalled = False

    def on_signal(shutdown_signal: Method, *args: Any, **kwargs: Any) -> None:
        nonlocal is_signalled
        is_signalled = True
        if busy_pid is None:
            shutdown_signal(*args, **kwargs)
        elif busy_pid == os.getpid():
            deferred.append(functools.partial(shutdown_signal, *args, **kwargs))
        else:
            # A forked worker has inherited the handler, and has none of its own yet.
            raise KeyboardInterrupt

    def use_states(method: Method, owner: Any, *args: Any, **kwargs: Any) -> object:
        try:
            return method(owner, *args, **kwargs)
        except (EOFError, ConnectionError):
            # A signal to all processes also ends the one that keeps the states.
            if not is_signalled:
                raise
            return None

    def run(task: Method, manager: Any, *args: Any) -> object:
        nonlocal busy_pid
        busy_pid = os.getpid()
        try:
            return None if _is_ending(manager) else use_states(task, manager, *args)
        finally:
            busy_pid = None
            while deferred:
                deferred.pop(0)()

    def have_started(task: Method, manager: Any) -> object:
        # It would wait forever for the start of workers that it has told to end.
        return run(task, manager) or _is_ending(manager)

    # The wrappers of both classes share this call's state.
    if patch(
        MANAGER,
        shutdown_signal=on_signal,
        # These tasks start workers or use their states.
        start=run,
        _all_workers_ack=have_started,
        _sync_states=run,
        _handle_message=run,
        _handle_manage=run,
        _cleanup_non_tracked_workers=run,
    ):
        patch(PROCESS, set_state=use_states)


def _wait_for_workers() -> None:
    """The manager waits only 10 s for a worker, and not at all for one that it is replacing."""

    def on_join(join: Method, manager: Any) -> None:
        for process in manager.processes:
            # Ends the thread that waits for the start of a replacement.
            process.THRESHOLD = 0
        current = {process.pid for process in manager.processes}
        for worker in _running_workers():
            if worker.pid and worker.pid not in current:
                # One that is draining already ignores this.
                os.kill(worker.pid, signal.SIGINT)
        deadline = time.monotonic() + _shutdown_seconds()
        while _running_workers() and time.monotonic() < deadline:
            time.sleep(STEP_SECONDS)
        join(manager)

    def on_cleanup(cleanup: Method, manager: Any) -> None:
        # In Sanic 24.12, it fails without the process that keeps the states.
        with contextlib.suppress(EOFError, ConnectionError):
            cleanup(manager)
        for worker in _running_workers():
            logger.warning(
                "killing the worker %s, which has not ended in time: look for a blocked handler, "
                "listener or thread, or raise Sanic's GRACEFUL_SHUTDOWN_TIMEOUT",
                worker.pid,
            )
            worker.kill()

    def on_wait(wait_to_terminate: Method, process: Any) -> None:
        try:
            wait_to_terminate(process)
        except TimeoutError:
            if process.THRESHOLD:
                raise

    if patch(MANAGER, join=on_join, cleanup=on_cleanup):
        patch(PROCESS, _wait_to_terminate=on_wait)


def _is_ending(manager: Any) -> bool:
    return getattr(manager, "_shutting_down", False)


def _running_workers() -> "list[BaseProcess]":
    # Its import changes `sys.modules`, which only a process with Sanic should see.
    import multiprocessing

    return [it for it in multiprocessing.active_children() if it.name.startswith("Sanic-Server-")]


def _shutdown_seconds() -> float:
    """The time for the batches of clients, for lagging ones, for requests, and for the drain."""
    apps = getattr(loaded("sanic.app", "Sanic"), "_app_registry", {}).values()
    requests = max((float(app.config.GRACEFUL_SHUTDOWN_TIMEOUT) for app in apps), default=0)
    return CLIENTS_SECONDS + requests + 2 * drain_seconds()
