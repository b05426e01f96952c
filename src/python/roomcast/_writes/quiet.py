"""Gets an emit to a quiet room written before it returns, because its caller may block next.

A client with a wire gets a direct write. Only for other clients does the emit yield to their
transports, and so to other handlers. Both have a budget, so that a busy worker keeps its batches.
"""

import dataclasses
import time
from collections.abc import Callable, Hashable, Sequence

from .._node import Node
from .._runtime import call
from . import Recipient, Writes

# A room is quiet until it is `BURST_EMITS` ahead of one emit in each `QUIET_SECONDS`.
QUIET_SECONDS = 0.01
BURST_EMITS = 8
# Beyond this number of rooms, all count as quiet again.
MAX_ROOMS = 4096
# In a turn of the event loop that lasts this long, an emit also writes the messages of busy rooms.
LONG_TURN_SECONDS = 0.05
# The share of a worker's time for early writes, and again for yields, and how much can be saved up.
BUDGET_SHARE = 0.05
BUDGET_SECONDS = 0.05
# The limits for the yields of one emit. The web server may have to accept the next poll first.
MAX_TURNS = 24
MAX_YIELD_SECONDS = 0.01
# For middleware and web servers that pass a message on to another task.
TRAILING_TURNS = 3


class Budget:
    """A token bucket of CPU time."""

    def __init__(self) -> None:
        self._full_at = 0.0

    def is_left(self, now: float) -> bool:
        return (self._full_at - now) * BUDGET_SHARE < BUDGET_SECONDS

    def spend(self, seconds: float, now: float) -> None:
        self._full_at = max(self._full_at, now) + seconds / BUDGET_SHARE


class Rates:
    def __init__(self) -> None:
        self._rested_at: dict[Hashable, float] = {}

    def on_emit(self, room: Hashable, now: float) -> bool:
        """Returns whether the room is quiet."""
        if len(self._rested_at) >= MAX_ROOMS:
            self._rested_at.clear()
        ahead = max(self._rested_at.get(room, now) - now, 0) / QUIET_SECONDS
        self._rested_at[room] = now + min(ahead + 1, 2 * BURST_EMITS) * QUIET_SECONDS
        return ahead < BURST_EMITS


@dataclasses.dataclass
class _Yield:
    """An emit that yields. Later emits to its room wait for it, so that they return in order."""

    end: Callable[[], object]
    wait: Callable[[], object]
    is_over: bool = False


class QuietRooms:
    def __init__(self, node: Node, writes: Writes, is_async: bool, yield_on_emit: bool) -> None:
        self._node = node
        self._writes = writes
        self._is_async = is_async
        # A gevent program may rely on an emit that does not switch greenlets.
        self._may_yield = is_async or yield_on_emit
        self._rates = Rates()
        self._write_budget = Budget()
        self._yield_budget = Budget()
        # When the first emit of this turn came, or the last one that wrote all held messages.
        self._turn_start: float | None = None
        self._yields: dict[Hashable, _Yield] = {}

    async def after_emit(self, room: Hashable, sessions: Sequence[Recipient]) -> bool:
        """Returns whether it has yielded. Call it on the serving loop, without the node's lock."""
        runtime = self._node.runtime
        now = time.monotonic()
        is_overdue = not self._is_async and self._is_turn_long(now)
        is_due = (bool(sessions) and self._rates.on_emit(room, now)) or is_overdue
        # With asyncio, every emit yields once, and that normally ends the turn.
        if is_due and (not self._is_async or self._writes.is_collecting()):
            self._write(sessions, is_overdue, now)
        if not self._may_yield:
            return False
        passed = None
        while (earlier := self._yields.get(room)) and earlier is not passed and runtime.may_yield():
            was_over = earlier.is_over
            await call(earlier.wait)
            if not was_over:
                return True
            passed = earlier
        unsent = _with_unsent(sessions) if is_due and self._yield_budget.is_left(now) else []
        if not (unsent and runtime.may_yield()):
            return False
        await self._yield(room, unsent)
        return True

    def _is_turn_long(self, now: float) -> bool:
        if self._turn_start is None:
            self._turn_start = now
            self._node.runtime.soon(self._end_turn)
        elif now > self._turn_start + LONG_TURN_SECONDS:
            self._turn_start = now
            return True
        return False

    def _end_turn(self) -> None:
        self._turn_start = None

    def _write(self, sessions: Sequence[Recipient], is_overdue: bool, now: float) -> None:
        if self._write_budget.is_left(now):
            start = time.thread_time()
            with self._node.lock:
                if is_overdue:
                    self._writes.flush()
                else:
                    self._writes.release(sessions)
            self._write_budget.spend(time.thread_time() - start, now)

    async def _yield(self, room: Hashable, unsent: Sequence[Recipient]) -> None:
        own = self._yields[room] = _Yield(*self._node.runtime.event())
        start = time.thread_time()
        trailing_turns = 0
        try:
            for _ in range(MAX_TURNS):
                await self._node.runtime.next_turn()
                unsent = _with_unsent(unsent)
                trailing_turns += not unsent
                is_late = time.thread_time() > start + MAX_YIELD_SECONDS
                if is_late or trailing_turns > TRAILING_TURNS:
                    break
        finally:
            now = time.monotonic()
            # The emits to other rooms may have paid for the same turns.
            if self._yield_budget.is_left(now):
                self._yield_budget.spend(min(time.thread_time() - start, MAX_YIELD_SECONDS), now)
            own.is_over = True
            own.end()
            # With gevent, a new emit would otherwise return before those that are about to resume.
            if self._is_async or not self._node.runtime.soon(lambda: self._forget(room, own)):
                self._forget(room, own)

    def _forget(self, room: Hashable, ended: _Yield) -> None:
        if self._yields.get(room) is ended:
            del self._yields[room]


def _with_unsent(sessions: Sequence[Recipient]) -> Sequence[Recipient]:
    return [session for session in sessions if session.needs_turns()]
