"""Collects the messages of one turn of the event loop, so that each client gets one write.

A session holds its messages until the turn ends, or until anything else enters its Engine.IO queue.
They bypass that queue only while its writer is idle, so no packet overtakes another.

A worker that spends its time on writes lets the batches of busy clients grow for further turns.
Under uvicorn, that saves a quarter of the CPU time in a saturated room of 300.
"""

import time
from collections.abc import Hashable, Iterable
from typing import Protocol

from .._node import Node
from .._runtime import TICK_SECONDS
from .batch import Batch, is_event
from .frame import Frame
from .slow_paths import Obstacle, SlowPaths

# The limit for all held messages, and so for a batch. A larger message goes through the queue.
BATCH_BYTES = 64 << 10
# The limit for the batches that are kept for further recipients.
SHARED_BATCHES = 128
# A worker is busy after this many flushes whose pauses are shorter than `BUSY_PAUSE` flushes.
BUSY_FLUSHES = 16
BUSY_PAUSE = 3
# A shorter burst does not count: its handler may block next, and has yielded to get it written.
BUSY_SECONDS = 0.25
# It then collects for at most this long, and at most for the duration of `COLLECT_FLUSHES` flushes.
COLLECT_SECONDS = 0.02
COLLECT_FLUSHES = 4
# It stops after this many turns without a message. Engine.IO needs several to read the next one.
EMPTY_TURNS = 5


class Holder(Protocol):
    """A session, or a WebSocket that this worker forwards."""

    def release(self, loop: object) -> None: ...


class Recipient(Holder, Protocol):
    """A session, as the write path sees it."""

    held: list[Frame]
    has_wire: bool
    is_closed: bool

    def enqueue(self, frames: Iterable[Frame]) -> None: ...
    def needs_turns(self) -> bool: ...


class Load:
    """Decides from the duration of recent flushes whether held messages wait for another turn."""

    def __init__(self) -> None:
        self.empty_turns = 0
        self._busy_flushes = 0.0
        self._quiet_at = 0.0
        self._flushed_at = 0.0
        self._flush_seconds = 0.0
        self._collects_until = 0.0

    def on_first_message(self, now: float) -> None:
        pauses = (now - self._flushed_at) / (BUSY_PAUSE * self._flush_seconds + 1e-6)
        self._busy_flushes = min(max(self._busy_flushes + 1 - pauses, 0), 2 * BUSY_FLUSHES)
        if not self._busy_flushes:
            self._quiet_at = now
        is_busy = self._busy_flushes > BUSY_FLUSHES and now >= self._quiet_at + BUSY_SECONDS
        seconds = min(COLLECT_FLUSHES * self._flush_seconds, COLLECT_SECONDS)
        self._collects_until = now + seconds if is_busy else 0

    def on_turn(self, now: float) -> bool:
        """Returns whether to collect for another turn."""
        self.empty_turns += 1
        return self.empty_turns <= EMPTY_TURNS and self.is_collecting(now)

    def is_collecting(self, now: float) -> bool:
        return now < self._collects_until

    def is_at_rest(self, now: float) -> bool:
        return now > self._flushed_at + TICK_SECONDS

    def on_flush(self, start: float, end: float) -> None:
        self._flushed_at = end
        self._flush_seconds = end - start
        self._collects_until = 0


class Writes:
    """Call all methods with the node's lock."""

    def __init__(self, node: Node, is_batching: bool) -> None:
        self.is_batching = is_batching
        # The deliveries on each path that the engine has not counted yet.
        self.batched = 0
        self.single = 0
        self._node = node
        self._holding: list[Holder] = []
        # Those of the last flush. No other session waits beyond its turn.
        self._busy: set[Holder] = set()
        # How many of the holding sessions have been looked up there.
        self._checked = 0
        self._load = Load()
        self._slow_paths = SlowPaths(node)
        self._held_bytes = 0
        self._batches: dict[Hashable, Batch] = {}
        self._is_scheduled = False
        # For the counts of a worker that holds nothing, and for an event loop that was replaced.
        node.tickers.append(self._tick)

    def send(self, sessions: Iterable[Recipient], frames: list[Frame]) -> None:
        size = 0
        for frame in frames:
            size += len(frame.head) + len(frame.body)
        if self._held_bytes + size > BATCH_BYTES:
            self.flush()
        is_first = not self._holding
        for session in sessions:
            if session.is_closed:
                continue
            if session.held:
                session.held += frames
            elif session.has_wire and size <= BATCH_BYTES:
                session.held += frames
                self._holding.append(session)
            else:
                session.enqueue(frames)
        if self._holding:
            self._held_bytes += size
            self._schedule(is_first)

    def hold(self, holder: Holder) -> None:
        """For a forwarded WebSocket, whose messages accumulate in the engine until its release."""
        self._holding.append(holder)
        self._schedule(is_first=len(self._holding) == 1)

    def is_collecting(self) -> bool:
        """Whether held messages may wait beyond this turn."""
        return self._load.is_collecting(time.perf_counter())

    def release(self, sessions: Iterable[Recipient]) -> None:
        """Writes the held messages of these sessions before the turn ends."""
        loop = self._node.runtime.current_loop()
        for session in sessions:
            session.release(loop)

    def flush(self) -> None:
        if holding := self._holding:
            start = time.perf_counter()
            self._holding = []
            self._held_bytes = self._checked = 0
            self._busy = set(holding)
            loop = self._node.runtime.current_loop()
            for session in holding:
                session.release(loop)
            self._load.on_flush(start, time.perf_counter())
        self._batches.clear()

    def blame(self, client: object, obstacle: Obstacle | None, deliveries: int) -> None:
        """Records the cause of single writes."""
        if obstacle and self.is_batching:
            self._slow_paths.count(client, obstacle, deliveries)

    def batch_of(self, frames: tuple[Frame, ...]) -> Batch:
        if batch := self._batches.get(frames):
            return batch
        messages = []
        charged = deliveries = 0
        for frame in frames:
            messages.append(frame.message())
            charged += frame.charged
            deliveries += frame.is_delivery
        return self._share(frames, Batch(messages, charged, deliveries))

    def forwarded_batch_of(self, frames: bytes) -> Batch:
        """The owner of the session has charged these."""
        if batch := self._batches.get(frames):
            return batch
        batch = Batch(frames)
        batch.deliveries = sum(is_event(*message) for message in batch.messages)
        return self._share(frames, batch)

    def _schedule(self, is_first: bool) -> None:
        if is_first:
            self._load.on_first_message(time.perf_counter())
        self._load.empty_turns = 0
        self._is_scheduled = self._is_scheduled or self._node.runtime.soon(self._end_turn)
        if not self._is_scheduled:
            self.flush()

    def _share(self, key: Hashable, batch: Batch) -> Batch:
        if len(self._batches) >= SHARED_BATCHES:
            self._batches.clear()
        self._batches[key] = batch
        return batch

    def _end_turn(self) -> None:
        with self._node.lock:
            runtime = self._node.runtime
            if not (self._load.on_turn(time.perf_counter()) and runtime.soon(self._end_turn)):
                return self._finish()
            for session in self._holding[self._checked :]:
                if session not in self._busy:
                    session.release(runtime.current_loop())
            self._checked = len(self._holding)

    def _tick(self) -> None:
        with self._node.lock:
            if self._load.is_at_rest(time.perf_counter()):
                self._busy.clear()
            self._finish()

    def _finish(self) -> None:
        self._is_scheduled = False
        self.flush()
        if self.batched or self.single:
            self._node.native.count_deliveries(self.batched, self.single)
            self.batched = self.single = 0
