"""Runs a client's handlers one at a time and in order, apart from the thread or task that reads."""

import asyncio
import contextlib
import contextvars
import dataclasses
import threading
import time
from collections import deque
from collections.abc import Callable

from .._errors import logger
from .._private import ClientInternals
from .._runtime import Task

Job = Callable[[], Task[object]]
# What a waiting event costs beyond its encoded length.
JOB_BYTES = 512
# How long a worker thread waits for another job, so that a stream of events shares one thread.
LINGER_SECONDS = 1
# A handler that holds later events back for this long is reported.
SLOW_SECONDS = 10


@dataclasses.dataclass(eq=False)
class Turn:
    """The run of one job."""

    began: float


#: The turn whose job the caller is part of. A task inherits it, and may outlast it.
current_turn: contextvars.ContextVar[Turn | None] = contextvars.ContextVar(
    "roomcast_turn", default=None
)


class Backlog:
    """It outlives connections and discards nothing, because the cursor has passed its events.

    A worker ends by itself when there are no jobs, so a client needs no cleanup.
    """

    def __init__(self, client: ClientInternals) -> None:
        self.size_bytes = 0
        self.is_busy = False
        # The number of jobs so far, and of those that have found the backlog empty.
        self.arrivals = 0
        self.busy_periods = 0
        # That of the running job.
        self.turn: Turn | None = None
        self._client = client
        self._jobs: deque[tuple[Job, int]] = deque()
        self._is_lingering = False
        self._has_warned = False
        # It is reentrant, because a signal handler can disconnect on a thread that holds it.
        self._lock = threading.Condition()

    @property
    def is_interrupted(self) -> bool:
        """Whether jobs wait without a worker."""
        return bool(self._jobs) and not self.is_busy

    def put(self, job: Job, size_bytes: int = 0) -> None:
        with self._lock:
            self.arrivals += 1
            self.busy_periods += not self.is_busy and not self._jobs
            self._jobs.append((job, size_bytes + JOB_BYTES))
            self.size_bytes += size_bytes + JOB_BYTES
        self._wake()
        turn = self.turn
        if turn and time.monotonic() - turn.began > SLOW_SECONDS and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "events of a Socket.IO client wait for a handler that has run for over %d s: start "
                "long work with start_background_task, also in the handler of connect",
                SLOW_SECONDS,
            )

    async def run_or_put(self, job: Job) -> None:
        """Runs a job in the caller, unless it has to wait for others."""
        with self._lock:
            is_idle = not self.is_busy and not self._jobs
            self.is_busy |= is_idle
            self.busy_periods += is_idle
        if not is_idle:
            self.put(job)
            return
        try:
            await self._run(job)
        finally:
            self.is_busy = False
            self._wake()

    def _wake(self) -> None:
        with self._lock:
            if self.is_busy or not self._jobs:
                return
            self.is_busy = True
            if self._is_lingering:
                self._is_lingering = False
                self._lock.notify()
                return
        self._client.spawn(self._work)

    async def _work(self) -> None:
        try:
            while job := self._next():
                await self._run(job)
                if self._client.is_async:
                    await _take_turns()
        except BaseException:
            # The remaining jobs run with the next one that arrives.
            self.is_busy = False
            raise

    def _next(self) -> Job | None:
        with self._lock:
            if not self._jobs:
                self.is_busy = False
                if self._client.is_async or not self._linger():
                    return None
            job, size_bytes = self._jobs.popleft()
            self.size_bytes -= size_bytes
            return job

    def _linger(self) -> bool:
        """Returns whether `_wake` has called on this worker."""
        self._is_lingering = True
        is_woken = self._lock.wait_for(lambda: not self._is_lingering, LINGER_SECONDS)
        self._is_lingering = False
        return is_woken

    async def _run(self, job: Job) -> None:
        self.turn = Turn(time.monotonic())
        token = current_turn.set(self.turn)
        try:
            await job()
        except Exception:
            logger.exception("a handler of a Socket.IO client has failed")
        except SystemExit:
            # On a thread of its own, it would end only the handler.
            if self._client.is_async or threading.current_thread() is threading.main_thread():
                raise
        finally:
            self.turn = None
            # The garbage collector closes the task of an abandoned loop in another context.
            with contextlib.suppress(ValueError):
                current_turn.reset(token)


async def _take_turns() -> None:
    """Lets the reader answer pings between handlers that never suspend."""
    # python-socketio swallows the cancellation of a handler. Python 3.10 keeps no record of it.
    if getattr(asyncio.current_task(), "cancelling", int)():
        raise asyncio.CancelledError
    await asyncio.sleep(0)
