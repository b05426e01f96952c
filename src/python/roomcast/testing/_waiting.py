"""Waits with a timeout.

Threads do all I/O, so the same coroutines serve asyncio, Trio and synchronous tests.
"""

import asyncio
import inspect
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from .._errors import Error

__tracebackhide__ = True
T = TypeVar("T")
POLL_SECONDS = 0.005


class ClusterError(Error):
    """A wait has timed out, a server has failed, or the cluster is closed.

    The message ends with the cluster's trace.

    Example:
        ```python
        with pytest.raises(ClusterError, match="did not become true"):
            cluster.eventually(lambda: False)
        ```
    """


class Waiter:
    def __init__(
        self,
        timeout: float,
        is_blocking: bool,
        find_problem: Callable[[], str | None],
        trace: Callable[[], str],
    ) -> None:
        self.timeout = timeout
        self._is_blocking = is_blocking
        self._find_problem = find_problem
        self._trace = trace

    def error(self, text: str) -> ClusterError:
        return ClusterError(f"{text}\n\n{self._trace()}")

    async def until(
        self,
        condition: Callable[[], object],
        describe: Callable[[], str],
        timeout: float | None = None,
    ) -> None:
        """Does not yield after the condition has held, so a cancelled caller has taken nothing."""
        seconds = self.timeout if timeout is None else timeout
        end = time.monotonic() + seconds
        while True:
            if problem := self._find_problem():
                raise self.error(problem)
            result = condition()
            if await self._resolve(result, end) if inspect.isawaitable(result) else result:
                return
            if time.monotonic() > end:
                raise self.error(f"{describe()} (waited {seconds:g} s)")
            await self._pause()

    async def _pause(self) -> None:
        if self._is_blocking:
            time.sleep(POLL_SECONDS)
        else:
            await (_running_trio() or asyncio).sleep(POLL_SECONDS)

    async def _resolve(self, result: Awaitable[object], end: float) -> object:
        if self._is_blocking:
            if inspect.iscoroutine(result):
                result.close()
            raise TypeError("an asynchronous condition needs an AsyncCluster")
        remaining = max(end - time.monotonic(), POLL_SECONDS)
        if trio := _running_trio():
            with trio.move_on_after(remaining):
                return await result
            return False
        try:
            return await asyncio.wait_for(result, remaining)
        except asyncio.TimeoutError:
            return False


def block_on(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine whose `Waiter` blocks, and which therefore never yields."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a blocking wait has yielded")


def _running_trio() -> Any:
    try:
        return None if asyncio.current_task() else sys.modules.get("trio")
    except RuntimeError:
        return sys.modules.get("trio")
