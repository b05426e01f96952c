"""What roomcast knows about its process: which application it is a worker of, and when it ends."""

import atexit
import multiprocessing
import multiprocessing.util
import os
import sys
import weakref
from pathlib import Path
from typing import Protocol

from . import _native, _private
from ._errors import SettingError, logger
from ._private import Function
from ._runtime import call, run

# After this exit code, gunicorn and uvicorn stop instead of starting the worker again.
BOOT_FAILURE = 3


class Member(Protocol):
    """The core of a manager."""

    is_async: bool
    is_worker: bool

    async def start_server(self) -> object: ...
    async def release_clients(self) -> None: ...
    async def stop(self) -> None: ...
    def serves_here(self) -> bool: ...
    def on_fork(self) -> None: ...
    def on_exit(self) -> None: ...


members: "weakref.WeakSet[Member]" = weakref.WeakSet()
# The managers of servers, in the order of their creation, which is the same in all workers.
servers: "list[weakref.ref[Member]]" = []
# The managers for which SIGTERM is held back.
_holding: "weakref.WeakSet[Member]" = weakref.WeakSet()


class Listeners:
    """The web server's sockets. Workers of one application share their addresses."""

    def __init__(self) -> None:
        self._found = _native.listeners(None)

    def addresses(self) -> list[str]:
        return [address for _, address, _ in self._found]

    def is_listening(self) -> bool:
        return any(is_listening for _, _, is_listening in self._found)

    def have_closed(self) -> bool:
        known = set(self.addresses())
        if not known or any(
            address in known
            for _, address, _ in _native.listeners([found[0] for found in self._found])
        ):
            return False
        # The web server may have moved its socket to another descriptor.
        moved = [found for found in _native.listeners(None) if found[1] in known]
        self._found = moved or self._found
        return not moved


def worker_keys(listeners: Listeners, ordinal: int, source: str) -> list[str]:
    """The names of this application.

    A worker may have further ports of its own, so each address is one.
    """
    keys = [f"python {ordinal} {address}" for address in listeners.addresses()]
    parent = multiprocessing.parent_process()
    # Some workers bind their sockets after the application's startup.
    return keys or ([f"python {ordinal} {parent.pid} {source}"] if parent and source else [])


def is_reloader() -> bool:
    """Whether this is the parent in Flask's debug mode.

    It holds the socket and runs the application's code, but only watches files.
    """
    return "WERKZEUG_SERVER_FD" in os.environ and "WERKZEUG_RUN_MAIN" not in os.environ


def has_younger_sibling() -> bool:
    """Whether gunicorn has started a worker after this one that still runs. Only Linux can tell."""
    if not _private.is_gunicorn_loaded():
        return False
    parent = os.getppid()
    try:
        siblings = Path(f"/proc/{parent}/task/{parent}/children").read_text().split()
    except OSError:
        siblings = [path.name for path in Path("/proc").glob("[0-9]*")]
    own = _birth(str(os.getpid()), parent)
    return own is not None and any(
        birth > own for pid in siblings if (birth := _birth(pid, parent))
    )


def _birth(pid: str, parent: int) -> tuple[int, int] | None:
    """Orders the running children of a process by their start."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return (int(fields[19]), int(pid)) if fields[0] != "Z" and int(fields[1]) == parent else None


def add_server(member: Member) -> None:
    servers.append(weakref.ref(member))
    hook_web_servers()


def hook_web_servers() -> None:
    _private.hook_uvicorn(_start_with_uvicorn, _stop_with_uvicorn)
    _private.hook_gunicorn(_start_with_gunicorn)
    _private.hook_sanic(_release_served)


def drain_at_exit() -> None:
    if multiprocessing.parent_process():
        # A forked child of `multiprocessing` skips `atexit`.
        multiprocessing.util.Finalize(None, _on_exit, exitpriority=-1000)


def is_ending(member: Member) -> bool:
    """Whether the web server has been told to end.

    Holds SIGTERM back if it would otherwise drop all clients at once.
    """
    is_alive = _private.is_gunicorn_worker_alive()
    if is_alive is None and sys.platform != "win32" and not _private.is_under_uvicorn():
        _holding.add(member)
        _native.Sigterm.hold()
    return is_alive is False or (member in _holding and _native.Sigterm.is_pending())


async def end(member: Member) -> None:
    """Sends the clients away.

    The drain follows when the process exits, so that running requests can still emit.
    """
    try:
        await member.release_clients()
        if member in _holding and _native.Sigterm.is_fatal():
            await member.stop()
    finally:
        release_sigterm(member)


def release_sigterm(member: Member) -> None:
    if member in _holding:
        _holding.discard(member)
        if not _holding:
            _native.Sigterm.release()


def _newest_server(is_async: bool) -> Member | None:
    """A script that starts its own web server is imported twice, and only the second manager gets
    clients.
    """
    member = servers[-1]() if servers else None
    return member if member and member.is_async == is_async else None


async def _boot(member: Member) -> None:
    try:
        await member.start_server()
    except SettingError as error:
        logger.error("roomcast cannot start: %s", error)
        sys.exit(BOOT_FAILURE)


async def _start_with_uvicorn(startup: Function) -> None:
    member = _newest_server(is_async=True)
    if member:
        member.is_worker = True
    await call(startup)
    if member:
        await _boot(member)


def _served() -> list[Member]:
    return [member for member in members if member.is_async and member.serves_here()]


async def _release_served() -> None:
    for member in _served():
        await member.release_clients()


async def _stop_with_uvicorn(shutdown: Function) -> None:
    served = _served()
    await _release_served()
    try:
        await call(shutdown)
    finally:
        for member in served:
            await member.stop()


def _start_with_gunicorn() -> None:
    if member := _newest_server(is_async=False):
        run(_boot(member))


@atexit.register
def _on_exit() -> None:
    for member in list(members):
        member.on_exit()


def _on_fork() -> None:
    _holding.clear()
    for member in list(members):
        member.on_fork()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_on_fork)
