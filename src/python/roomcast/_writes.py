"""Collects the messages of one turn of the event loop, so that each client gets one write.

A session holds its messages until the turn ends, or until anything else enters its Engine.IO queue.
They bypass that queue only while its writer is idle, so no packet overtakes another.
"""

from collections.abc import Hashable
from typing import TYPE_CHECKING

from ._batch import Batch, Message
from ._codec import Frame
from ._node import Node

if TYPE_CHECKING:
    from ._sessions import Session

# The limit for all held messages, and so for a batch. A larger message goes through the queue.
BATCH_BYTES = 64 << 10
# The limit for the batches that are kept for further recipients.
SHARED_BATCHES = 128


class Writes:
    """Call `send` and `batch_of` with the node's lock."""

    def __init__(self, node: Node, is_batching: bool) -> None:
        self.is_batching = is_batching
        # The deliveries on each path that the engine has not counted yet.
        self.batched = 0
        self.single = 0
        self._node = node
        self._holding: list[Session] = []
        self._held_bytes = 0
        self._batches: dict[Hashable, Batch] = {}
        self._is_scheduled = False
        # For the counts of a worker that holds nothing, and for an event loop that was replaced.
        node.tickers.append(self._end_turn)

    def send(self, sessions: "list[Session]", frames: list[Frame]) -> None:
        size = 0
        for frame in frames:
            size += len(frame.head) + len(frame.body)
        if self._held_bytes + size > BATCH_BYTES:
            self._flush()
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
            self._is_scheduled = self._is_scheduled or self._node.runtime.soon(self._end_turn)
            if not self._is_scheduled:
                self._flush()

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

    def forwarded_batch_of(self, messages: tuple[Message, ...]) -> Batch:
        """The owner of the session has charged and counted these."""
        return self._batches.get(messages) or self._share(messages, Batch(messages))

    def _share(self, key: Hashable, batch: Batch) -> Batch:
        if len(self._batches) >= SHARED_BATCHES:
            self._batches.clear()
        self._batches[key] = batch
        return batch

    def _end_turn(self) -> None:
        with self._node.lock:
            self._is_scheduled = False
            self._flush()
            if self.batched or self.single:
                self._node.native.count_deliveries(self.batched, self.single)
                self.batched = self.single = 0

    def _flush(self) -> None:
        holding, self._holding = self._holding, []
        self._held_bytes = 0
        loop = self._node.runtime.current_loop()
        for session in holding:
            session.release(loop)
        self._batches.clear()
