"""The background tasks of a manager."""

import asyncio
import inspect
import socket

from roomcast._runtime import Asyncio


def test_a_task_that_is_cancelled_before_its_start_leaves_no_coroutine_to_warn_about():
    coroutine = asyncio.sleep(0)

    async def main():
        with socket.socket() as wake:
            runtime = Asyncio(wake, lambda: None, lambda: None)
            runtime.is_closed = True
            runtime.enter()
            runtime.spawn(coroutine)
            [task] = asyncio.all_tasks() - {asyncio.current_task()}
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(main())
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED
