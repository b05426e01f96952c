"""The requests that are running in this process, and the objects that dispatch them.

The current stack is not enough: middleware runs the inner application in another task or thread.
"""

import asyncio
import contextlib
import inspect
import sys
import threading
from collections.abc import Iterator
from types import CoroutineType, FrameType
from typing import Any

from ._patches.frames import first_call
from ._patches.inspections import GUNICORN_WORKER, HYPERCORN_APP, UVICORN_APP
from ._web.base import current_frames, stack
from ._web.generic import is_request

# The innermost frame comes first.
Stack = list[FrameType]
_PER_REQUEST = {"environ", "start_response", "scope", "receive", "send"}


class Origin:
    """The circumstances of an application's creation. Create it while the factory runs."""

    def __init__(self, factory: FrameType) -> None:
        greenlets = sys.modules.get("greenlet")
        self._greenlet: Any = greenlets.getcurrent() if greenlets else None
        self._loops = _loops()
        stacks = self.stacks()
        #: Later searches may run outside any request.
        self.dispatchers = dispatchers(stacks)
        # On a thread or task of its own, the factory may work for any of the running requests.
        own = _innermost_requests([list(stack(factory))])
        self._requests = own or _innermost_requests(stacks)
        self._factory = None if own else factory

    def stacks(self) -> list[Stack]:
        """Those of all threads and tasks, and of the factory's greenlet."""
        suspended = getattr(self._greenlet, "gr_frame", None)
        tops = [inspect.currentframe(), suspended, *current_frames().values()]
        tasks = [task for loop in self._loops | _loops() for task in asyncio.all_tasks(loop)]
        return [*(list(stack(top)) for top in tops), *map(_suspended_stack, tasks)]

    def may_store_later(self, stacks: list[Stack]) -> bool:
        """Whether the creating request has neither ended nor been passed to an application."""
        self._requests &= _innermost_requests(stacks)
        if not any(self._factory in frames for frames in stacks):
            self._factory = None
        return bool(self._requests or self._factory)


def has_request(stacks: list[Stack]) -> bool:
    return any(is_request(frame) for frames in stacks for frame in frames)


def dispatchers(stacks: list[Stack]) -> list[object]:
    """The web server's application, and the arguments, closures and modules of those that run."""
    found = (it for frames in stacks for frame in frames for it in _dispatchers_in(frame))
    return list({id(it): it for it in found}.values())


def _dispatchers_in(frame: FrameType) -> Iterator[object]:
    if call := first_call(UVICORN_APP, [frame]):
        yield getattr(getattr(call.get("self"), "config", None), "loaded_app", None)
    elif call := first_call(GUNICORN_WORKER, [frame]):
        yield getattr(call.get("self"), "wsgi", None)
    elif call := first_call(HYPERCORN_APP, [frame]):
        yield call.get("app")
    elif is_request(frame) and not _is_own(frame):
        code = frame.f_code
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        variables = frame.f_locals
        yield from map(variables.get, {*parameters, *code.co_freevars} - _PER_REQUEST)
        yield sys.modules.get(str(frame.f_globals.get("__name__")))


def _innermost_requests(stacks: list[Stack]) -> set[FrameType]:
    return {frame for frames in stacks if (frame := next(filter(is_request, frames), None))}


def _suspended_stack(task: "asyncio.Task[Any]") -> Stack:
    frames: Stack = []
    current: object = task.get_coro()
    while isinstance(current, CoroutineType) and not current.cr_running:
        if frame := current.cr_frame:
            frames.append(frame)
        current = current.cr_await
    return frames[::-1]


def _loops() -> set[asyncio.AbstractEventLoop]:
    """The event loop of this thread, or else those of the main one."""
    with contextlib.suppress(RuntimeError):
        return {asyncio.get_running_loop()}
    loops = set()
    for frame in stack(current_frames().get(threading.main_thread().ident or 0)):
        for value in list(frame.f_locals.values()):
            if issubclass(type(value), asyncio.AbstractEventLoop):
                loops.add(value)
            elif issubclass(type(value), asyncio.Task):
                loops.add(value.get_loop())
    return loops


def _is_own(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__package__")).partition(".")[0] == __package__
