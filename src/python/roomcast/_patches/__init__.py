"""Installs the patches that `table.py` declares.

`import roomcast` loads this package, so it imports neither python-socketio nor asyncio.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

from .._errors import warn_once
from .table import TABLE

#: Takes the original function, followed by the arguments of the call.
Wrapper = Callable[..., Any]

# The names of the patched members. It is on their owner, because another library may wrap them too.
_MARK = "_roomcast_patches"


def patch(path: str, /, **wrappers: Wrapper) -> bool:
    """Wraps members of a class or module once, if the application has imported it.

    Returns whether this call was the first to find the owner.
    """
    module, _, name = path.rpartition(".")
    owner = loaded(module, name) if module else sys.modules.get(name)
    if owner is None:
        if is_imported(module):
            _warn_of_missing(path, TABLE[path].purpose)
        return False
    done = vars(owner).get(_MARK, frozenset())
    due = {member: wrapper for member, wrapper in wrappers.items() if member not in done}
    if due:
        setattr(owner, _MARK, done.union(due))
        patch_object(path, owner, **due)
    return bool(due)


def patch_object(path: str, owner: object, /, **wrappers: Wrapper) -> None:
    """Wraps members of one object, at each call. A missing member is skipped with a warning."""
    row = TABLE[path]
    for name, wrapper in wrappers.items():
        assert name in row.wraps, f"{path}.{name} is not in the table"
        original = getattr(owner, name, None)
        if original is not None or row.has_callbacks:
            setattr(owner, name, _wrap(original, wrapper))
        elif name not in row.optional:
            _warn_of_missing(f"{path}.{name}", row.purpose)


def loaded(module: str, name: str) -> Any:
    """An attribute of a module that the application has imported, or `None`."""
    return getattr(sys.modules.get(module), name, None)


def is_imported(module: str) -> bool:
    """A module is in `sys.modules` before it has defined its classes."""
    is_running = getattr(loaded(module, "__spec__"), "_initializing", False)
    return sys.modules.get(module) is not None and not is_running


def _wrap(original: object, wrapper: Wrapper) -> Callable[..., Any]:
    def patched(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    async def patched_async(*args: Any, **kwargs: Any) -> Any:
        return await wrapper(original, *args, **kwargs)

    # Tracing libraries choose their own wrapper by the kind of function.
    return patched_async if inspect.iscoroutinefunction(wrapper) else patched


def _warn_of_missing(path: str, purpose: str) -> None:
    warn_once(
        f"{path} is missing in the installed version, and roomcast patches it to {purpose}. "
        "Update roomcast and the web server, or call manager.start() and manager.stop() yourself: "
        "see docs/python-servers.md"
    )
