"""What a worker of uWSGI can find out about its master: its options, its sockets and its end."""

import contextlib
import os
import re
import socket
from collections.abc import Iterator
from pathlib import Path

from .._lifecycle import listeners
from .base import loaded


def pid() -> int:
    """0 without a master."""
    return int(loaded("uwsgi", "masterpid")())


def options(pattern: str) -> list[str]:
    """The values of all options whose names match."""
    found = []
    for name, value in loaded("uwsgi", "opt").items():
        if re.fullmatch(pattern, os.fsdecode(name)):
            found += value if isinstance(value, list) else [value]
    return [os.fsdecode(it) if isinstance(it, bytes) else str(it) for it in found]


@contextlib.contextmanager
def own_listeners() -> Iterator[list[socket.socket]]:
    """The sockets that end with the master. No option has the address of an inherited one."""
    # With these options, another master can share the sockets.
    addresses = [] if options("zerg.*|master-fifo") else options(".*socket")
    places = [_port_or_path(address) for address in addresses]
    found = listeners.scan(loaded("uwsgi", "sockets") or [])
    own = [socket.socket(fileno=it.descriptor) for it in found if any(map(it.is_at, places))]
    try:
        yield own
    finally:
        for listener in own:
            listener.detach()


def may_idle() -> bool:
    return bool(options("idle"))


def is_ending_gracefully() -> bool:
    """`gracefully_kill_them_all` sends SIGHUP, as a reload does.

    But it waits for the workers inside its signal handler, and so has that signal blocked.
    """
    hooks = "\n".join(options("hook-.*"))
    numbers = re.findall(r"unix_signal:([1-9]\d?) gracefully_kill_them_all", hooks)
    status = Path(f"/proc/{pid()}/status").read_text(errors="replace")
    return any(f"SigBlk:\t{1 << (int(number) - 1):016x}\n" in status for number in numbers)


def _port_or_path(address: str) -> int | str:
    port = re.search(r":(\d+)(?:,|$)", address)
    return int(port[1]) if port else address
