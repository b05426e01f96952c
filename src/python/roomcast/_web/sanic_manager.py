"""Keeps Sanic's manager running until its workers have drained.

When it ends, it shuts the listening socket down, and uvloop aborts the workers that still run.
"""

import contextlib
import functools
import multiprocessing
import os
import signal
from collections.abc import Callable
from typing import Any

from .base import loaded


def hook() -> None:
    manager = loaded("sanic.worker.manager", "WorkerManager")
    # Another version may have other names.
    with contextlib.suppress(AttributeError):
        _defer_signals(manager)
    with contextlib.suppress(AttributeError):
        _join_replaced_workers(manager, loaded("sanic.worker.process", "WorkerProcess"))


def _defer_signals(kind: Any) -> None:
    """Lets the manager handle a signal between its tasks.

    The handler shares their connection to the workers' states, which would crash the manager. It
    would also miss the workers that a restart has yet to start.
    """
    shutdown_signal = kind.shutdown_signal
    deferred: list[Callable[[], None]] = []
    is_busy = is_signalled = False

    def on_signal(*args: Any, **kwargs: Any) -> None:
        nonlocal is_signalled
        is_signalled = True
        if is_busy:
            deferred.append(functools.partial(shutdown_signal, *args, **kwargs))
        else:
            shutdown_signal(*args, **kwargs)

    def run(manager: Any, task: Callable[..., object], *args: Any) -> object:
        nonlocal is_busy
        is_busy = True
        try:
            return None if getattr(manager, "_shutting_down", False) else task(manager, *args)
        except (EOFError, ConnectionError):
            # A signal to all processes also ends the one that keeps the states.
            if not is_signalled:
                raise
            return None
        finally:
            is_busy = False
            while deferred:
                deferred.pop(0)()

    kind.shutdown_signal = on_signal
    for name in ("_sync_states", "_handle_message"):
        setattr(kind, name, functools.partialmethod(run, getattr(kind, name)))


def _join_replaced_workers(manager_kind: Any, process_kind: Any) -> None:
    """The manager forgets a worker as soon as it begins to restart or remove it."""
    join, wait_to_terminate = manager_kind.join, process_kind._wait_to_terminate

    def on_join(manager: Any) -> None:
        for process in manager.processes:
            # Ends the thread that waits for the start of a replacement.
            process.THRESHOLD = 0
        current = {process.pid for process in manager.processes}
        replaced = {
            child.pid: child
            for child in multiprocessing.active_children()
            if child.name.startswith("Sanic-Server-") and child.pid and child.pid not in current
        }
        for pid in replaced:
            # One that is draining already ignores this.
            os.kill(pid, signal.SIGINT)
        for child in replaced.values():
            child.join()
        # It records the end of a worker, which fails after a signal to all processes.
        with contextlib.suppress(EOFError, ConnectionError):
            join(manager)

    def on_wait(process: Any) -> None:
        try:
            wait_to_terminate(process)
        except TimeoutError:
            if process.THRESHOLD:
                raise

    manager_kind.join, process_kind._wait_to_terminate = on_join, on_wait
