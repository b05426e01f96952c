"""Keeps a blocked SIGINT from the application's subprocesses, which would inherit the mask."""

import contextlib
import functools
import importlib
import signal
from collections.abc import Callable, Iterator
from typing import Any

# The functions that start a process without running Python's fork hooks.
SPAWNERS = {
    "subprocess": ["_fork_exec"],
    "_posixsubprocess": ["fork_exec"],
    "os": ["posix_spawn", "posix_spawnp", "system"],
}


@contextlib.contextmanager
def unblocked() -> Iterator[None]:
    """Applies to the current thread. A pending SIGINT reaches its handler at once."""
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def spare_subprocesses(before_spawn: Callable[[], None]) -> None:
    def wrap(spawn: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(spawn)
        def spawn_unblocked(*args: Any, **kwargs: Any) -> Any:
            before_spawn()
            with unblocked():
                return spawn(*args, **kwargs)

        return spawn_unblocked

    for module, names in SPAWNERS.items():
        members = vars(importlib.import_module(module))
        members.update({name: wrap(members[name]) for name in names if members.get(name)})
