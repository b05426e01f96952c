"""Keeps Sanic's manager running until its workers have drained.

When it ends, it shuts the listening socket down, and uvloop aborts the workers that still run.
"""

import contextlib
import functools
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from typing import Any

from .._errors import logger
from .base import loaded
from .last_requests import CLIENTS_SECONDS, STEP_SECONDS, drain_seconds

# The methods of the manager that start workers or use their states.
TASKS = (
    "start",
    "_all_workers_ack",
    "_sync_states",
    "_handle_message",
    "_handle_manage",
    "_cleanup_non_tracked_workers",
)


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
    manager = loaded("sanic.worker.manager", "WorkerManager")
    if manager is None or hasattr(manager, "_has_roomcast"):
        return
    manager._has_roomcast = True
    process = loaded("sanic.worker.process", "WorkerProcess")
    # Another version may have other names.
    with contextlib.suppress(AttributeError):
        _defer_signals(manager, process)
    with contextlib.suppress(AttributeError):
        _wait_for_workers(manager, process)


def _defer_signals(kind: Any, process_kind: Any) -> None:
    """Lets the manager handle a signal between its tasks.

    The handler shares their connection to the workers' states, which would crash the manager. It
    would also miss the workers that are yet to start.
    """
    shutdown_signal = kind.shutdown_signal
    deferred: list[Callable[[], None]] = []
    busy_pid: int | None = None
    is_signalled = False

    def on_signal(*args: Any, **kwargs: Any) -> None:
        nonlocal is_signalled
        is_signalled = True
        if busy_pid is None:
            shutdown_signal(*args, **kwargs)
        elif busy_pid == os.getpid():
            deferred.append(functools.partial(shutdown_signal, *args, **kwargs))
        else:
            # A forked worker has inherited the handler, and has none of its own yet.
            raise KeyboardInterrupt

    def use_states(owner: Any, method: Callable[..., object], *args: Any, **kwargs: Any) -> object:
        try:
            return method(owner, *args, **kwargs)
        except (EOFError, ConnectionError):
            # A signal to all processes also ends the one that keeps the states.
            if not is_signalled:
                raise
            return None

    def run(manager: Any, task: Callable[..., object], *args: Any) -> object:
        nonlocal busy_pid
        busy_pid = os.getpid()
        try:
            return None if _is_ending(manager) else use_states(manager, task, *args)
        finally:
            busy_pid = None
            while deferred:
                deferred.pop(0)()

    kind.shutdown_signal = on_signal
    process_kind.set_state = functools.partialmethod(use_states, process_kind.set_state)
    for name in TASKS:
        setattr(kind, name, functools.partialmethod(run, getattr(kind, name)))
    # It would wait forever for the start of workers that it has told to end.
    have_started = kind._all_workers_ack
    kind._all_workers_ack = lambda manager: have_started(manager) or _is_ending(manager)


def _wait_for_workers(manager_kind: Any, process_kind: Any) -> None:
    """The manager waits only 10 s for a worker, and not at all for one that it is replacing."""
    join, cleanup = manager_kind.join, manager_kind.cleanup
    wait_to_terminate = process_kind._wait_to_terminate

    def on_join(manager: Any) -> None:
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

    def on_cleanup(manager: Any) -> None:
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

    def on_wait(process: Any) -> None:
        try:
            wait_to_terminate(process)
        except TimeoutError:
            if process.THRESHOLD:
                raise

    manager_kind.join, manager_kind.cleanup = on_join, on_cleanup
    process_kind._wait_to_terminate = on_wait


def _is_ending(manager: Any) -> bool:
    return getattr(manager, "_shutting_down", False)


def _running_workers() -> list[BaseProcess]:
    return [it for it in multiprocessing.active_children() if it.name.startswith("Sanic-Server-")]


def _shutdown_seconds() -> float:
    """The time for the batches of clients, for lagging ones, for requests, and for the drain."""
    apps = getattr(loaded("sanic.app", "Sanic"), "_app_registry", {}).values()
    requests = max((float(app.config.GRACEFUL_SHUTDOWN_TIMEOUT) for app in apps), default=0)
    return CLIENTS_SECONDS + requests + 2 * drain_seconds()
