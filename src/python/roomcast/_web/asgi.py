"""Finds the web server's object for a request, behind the wrappers of ASGI middleware."""

import collections
import contextlib
import functools
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any

from .._patches.inspections import (
    OPENTELEMETRY,
    SENTRY_STATUS,
    SENTRY_TIMING,
    STARLETTE,
    Inspection,
)
from .._private import captured, is_defined_in

_WRAPPERS = (BuiltinMethodType, FunctionType, MethodType, functools.partial)
# The limit for the functions that are searched.
MAX_WRAPPERS = 1000


def protocol_of(websocket: Any, package: str) -> Any:
    return owner_of(websocket.asgi_receive, websocket.asgi_send, package)


def owner_of(receive: Any, send: Any, package: str) -> Any:
    """The object of this package whose methods `receive` and `send` end in, or `None`.

    The search follows only functions, so that it reaches no state of other connections.
    """
    waiting = collections.deque([receive, send])
    seen: set[int] = set()
    while waiting and len(seen) < MAX_WRAPPERS:
        wrapper = waiting.popleft()
        owner = getattr(wrapper, "__self__", None)
        if any(kind.__module__.startswith(package) for kind in type(owner).__mro__):
            return owner
        if id(wrapper) not in seen:
            seen.add(id(wrapper))
            waiting.extend(it for it in _held_by(wrapper) if isinstance(it, _WRAPPERS))
    return None


def behind_known_wrappers(function: Any, name: str = "send") -> Any:
    """Skips the wrappers of `send` or `receive` that do not look at the messages of a WebSocket."""
    for _ in range(MAX_WRAPPERS):
        if is_defined_in(function, "roomcast._sticky.cookie"):
            function = captured(function, name)
        if (known := _known_wrapper(function, name)) is None:
            break
        if (inner := captured(function, name)) is None:
            # In the library's other modules, it need not be a closure.
            if is_defined_in(function, known.module):
                known.warn()
            break
        function = inner
    return function


def _known_wrapper(wrapper: Any, name: str) -> Inspection | None:
    """`None` if it may look at the messages."""
    if is_defined_in(wrapper, "sentry_sdk.integrations."):
        # The first reads the status of an HTTP response. The second times a middleware.
        sentry = SENTRY_STATUS if is_defined_in(wrapper, SENTRY_STATUS.module) else SENTRY_TIMING
        if wrapper.__code__.co_name in sentry.functions:
            return sentry
        sentry.warn()
        return None
    if is_defined_in(wrapper, OPENTELEMETRY.module):
        if (middleware := captured(wrapper, "self")) is None:
            OPENTELEMETRY.warn()
        # Otherwise each message gets a span, and reaches the application's hook.
        return OPENTELEMETRY if getattr(middleware, f"exclude_{name}_span", False) else None
    return STARLETTE if is_defined_in(wrapper, "starlette.", "fastapi.") else None


def _held_by(wrapper: Any) -> list[object]:
    if isinstance(wrapper, functools.partial):
        return [wrapper.func, *wrapper.args, *wrapper.keywords.values()]
    if not isinstance(wrapper, FunctionType):
        return list(getattr(getattr(wrapper, "__self__", wrapper), "__dict__", {}).values())
    held: list[object] = list(wrapper.__defaults__ or ())
    for cell in wrapper.__closure__ or ():
        with contextlib.suppress(ValueError):  # an empty cell
            held.append(cell.cell_contents)
    # The HTTP middleware of Starlette 0.27 holds its request instead of `receive`.
    return [
        getattr(it, "_receive", it) if type(it).__module__ == "starlette.requests" else it
        for it in held
    ]
