"""Writes a long queue, such as a replay, in batches."""

from collections.abc import Callable, Iterator
from typing import Any

from . import BATCH_BYTES
from .frame import Frame

# Fewer packets are not worth a batch that no other client shares.
MIN_PACKETS = 8


class QueuedPackets(list[Any]):
    """The result of a poll by a WebSocket's writer, which sends each packet that it iterates over.

    The iteration passes runs of frames to `write`, and yields only the packet after each run. That
    packet makes the writer wait under backpressure, and notice a closed connection.
    """

    def __init__(
        self,
        packets: list[Any],
        write: Callable[[list[Frame]], bool],
        count_singles: Callable[[int], None],
    ) -> None:
        super().__init__(packets)
        self._write = write
        self._count_singles = count_singles

    def __iter__(self) -> Iterator[Any]:
        start = 0
        # An eviction empties this list at any time.
        while start < len(self):
            end = self._end_of_run(start)
            if end - start >= MIN_PACKETS and self._write(self[start:end]):
                start = end
            while start <= end and start < len(self):
                self._count_singles(getattr(self[start], "is_delivery", False))
                yield self[start]
                start += 1

    def _end_of_run(self, start: int) -> int:
        size = 0
        for index in range(start, len(self)):
            packet = self[index]
            if type(packet) is not Frame:
                return index
            size += len(packet.head) + len(packet.body)
            if size > BATCH_BYTES:
                return index
        return len(self) - 1
