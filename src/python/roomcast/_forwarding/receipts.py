"""Decides when a WSGI server has written the response to a forwarded poll.

The owner of the session holds the next poll back until that receipt, and closes the session without
it. WSGI's own signal is `close`, but some servers and much middleware never call it, and middleware
that collects a response may call it before anything is written.

A loss still goes unnoticed if this server ends just as its web server takes the response over, or
while ASGI middleware buffers the response.
"""

import inspect
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from .._runtime import Runtime
from .._web.base import current_frames, stack
from .._web.generic import is_request

# The pauses between the checks on middleware that holds a response double from the first to the
# last value.
FIRST_PAUSE_SECONDS = 0.001
LAST_PAUSE_SECONDS = 0.05
# A response that middleware holds for longer counts as lost.
MAX_HOLD_SECONDS = 30


class PollBody(list[bytes]):
    """Calls `confirm` once it has been read or closed, and no middleware holds it any more.

    A server asks for the end of a body only after it has written the chunks. A body that is dropped
    unread is never confirmed, so the engine reports it as lost.
    """

    def __init__(self, chunks: list[bytes], runtime: Runtime, confirm: Callable[[], None]) -> None:
        super().__init__(chunks)
        self._chunks = chunks
        self._runtime = runtime
        self._confirm = confirm
        self._has_reader = False
        self._is_closed = False

    def __iter__(self) -> Iterator[bytes]:
        # gevent's server adds up the lengths in a second pass, before it writes the first chunk.
        is_first = not self._has_reader
        self._has_reader = True
        yield from self._chunks
        if is_first:
            self.close()

    def __getitem__(self, index: Any) -> Any:
        if _outermost_request():
            self.close()
        return super().__getitem__(index)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if close := getattr(self._chunks, "close", None):
            close()
        if middleware := _outermost_request():
            self._runtime.spawn(self._confirm_after(_Call(middleware)))
        else:
            self._confirm()

    async def _confirm_after(self, middleware: "_Call") -> None:
        deadline = time.monotonic() + MAX_HOLD_SECONDS
        pause = FIRST_PAUSE_SECONDS
        while time.monotonic() < deadline:
            await self._runtime.sleep(pause)
            if not middleware.is_running():
                return self._confirm()
            pause = min(2 * pause, LAST_PAUSE_SECONDS)


class _Call:
    """A call on the current thread or greenlet, as others see it."""

    def __init__(self, frame: FrameType) -> None:
        greenlet = sys.modules.get("greenlet")
        self._frame = frame
        self._thread = threading.get_ident()
        self._greenlet = greenlet.getcurrent() if greenlet else None

    def is_running(self) -> bool:
        # Only a suspended greenlet has a frame of its own.
        suspended = getattr(self._greenlet, "gr_frame", None)
        return self._frame in stack(suspended or current_frames().get(self._thread))


def _outermost_request() -> FrameType | None:
    """The call of the WSGI application in which the caller runs, if any."""
    requests = list(filter(is_request, stack(inspect.currentframe())))
    return requests[-1] if requests else None
