"""Closes a port that a supervisor holds too, and would keep open until its workers have ended.

Requests would wait in the accept queue, and then be reset. The supervisor does not run roomcast, so
the last worker that accepts stops the socket for all processes. That needs Linux, and evidence that
the supervisor ends: otherwise the queue is left to the next worker.

Each worker holds a shared lock on the socket while it accepts. The system releases that lock when
the worker closes any descriptor of the socket, or dies.
"""

import asyncio
import contextlib
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from .. import _native
from .accept_queue import close_port

if sys.platform != "win32":
    import fcntl

#: Whether the supervisor ends. `None` if it may be about to.
Verdict = Callable[[], bool | None]

# If all processes get the signal at once, uvicorn's supervisor needs 0.5 s to react.
VERDICT_SECONDS = 2
POLL_SECONDS = 0.02
SO_DETACH_FILTER = 27


def enlist(listeners: Iterable[Any]) -> None:
    """This worker accepts on these sockets."""
    for listener in filter(_may_stop, listeners):
        enlist_on(listener)


def enlist_on(listener: Any) -> None:
    with contextlib.suppress(OSError):
        fcntl.lockf(listener, fcntl.LOCK_SH)


async def close_server(server: Any, verdict: Verdict | None) -> list[socket.socket]:
    """Closes a server of asyncio, and returns the connections that were waiting.

    Pass no `verdict` without a supervisor, or if it has inherited the socket, as from systemd.
    """
    deadline = time.monotonic() + VERDICT_SECONDS
    # A server that closes drops the connections that it has just accepted. None follow a timer.
    await asyncio.sleep(POLL_SECONDS)
    listeners = list(server.sockets or ())
    while verdict and len(listeners) == 1 and _may_stop(listeners[0]):
        try:
            is_ending = verdict()
            is_last = resign(listeners[0])
        except OSError:
            # The system does not show the supervisor, or has no locks for sockets.
            break
        if not is_last:
            server.close()
            return []
        if is_ending:
            return _stop_for_all(listeners[0], server.close)
        if is_ending is False or time.monotonic() > deadline:
            break
        enlist(listeners)
        await asyncio.sleep(POLL_SECONDS)
    return close_port(listeners, server.close)


def resign(listener: Any) -> bool:
    """Returns whether this is the last worker. Of several that resign at once, one is."""
    fcntl.lockf(listener, fcntl.LOCK_UN)
    try:
        fcntl.lockf(listener, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


def ignore_handshakes(listener: socket.socket) -> None:
    """From its return on, the accept queue of a TCP socket does not grow."""
    if listener.family != socket.AF_UNIX and listener.fileno() >= 0:
        _native.ignore_handshakes(listener.fileno())


def has_queue(listener: socket.socket) -> bool:
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    return any(events & select.POLLIN for _, events in poll.poll(0))


def stop_listening(listener: socket.socket) -> None:
    """Refuses new connections, in all processes."""
    with contextlib.suppress(OSError):
        listener.shutdown(socket.SHUT_RD)
    with contextlib.suppress(OSError):
        listener.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)


def sockets_of(pid: int | str) -> set[int]:
    """The inodes of the sockets of a process, apart from its standard streams."""
    found: dict[int, int] = {}
    for path in Path(f"/proc/{pid}/fd").iterdir():
        # It may have been closed meanwhile.
        with contextlib.suppress(FileNotFoundError):
            kind, _, inode = os.readlink(path).partition(":[")
            if kind == "socket":
                found[int(path.name)] = int(inode[:-1])
    return set(found.values()).difference(found.get(stream) for stream in range(3))


def inodes(listeners: Iterable[Any]) -> set[int]:
    return {os.fstat(listener.fileno()).st_ino for listener in listeners if listener.fileno() >= 0}


def _may_stop(listener: Any) -> bool:
    """A TCP socket works again after the next worker's `listen`. A Unix socket would not."""
    is_tcp = listener.family in (socket.AF_INET, socket.AF_INET6)
    return sys.platform == "linux" and is_tcp and listener.fileno() >= 0


def _stop_for_all(listener: Any, close: Callable[[], object]) -> list[socket.socket]:
    try:
        copy = socket.socket(fileno=os.dup(listener.fileno()))
    except OSError:
        return close_port([listener], close)
    with copy:
        ignore_handshakes(copy)
        waiting = close_port([listener], close)
        stop_listening(copy)
    return waiting
