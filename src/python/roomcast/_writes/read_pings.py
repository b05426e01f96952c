"""Keeps the heartbeat of a client alive while it reads a long replay over a slow link.

A replay queues megabytes at once, and a ping behind them would come too late for both sides. So
further pings travel between the messages: each one restarts the client's timeout, and its pong the
server's. A client reads the response to a poll only when it is complete, so those are kept short.
"""

import math
import time
from typing import Any, Protocol

from engineio.packet import PING, Packet

# A link must carry about this many bytes within `ping_timeout`.
STEP_BYTES = 64 << 10
# The responses to polls grow while each takes less than this share of `ping_timeout`.
POLL_SHARE = 0.1
# The size of any batch of a transport. The engine sees that a client reads only between batches.
MOST_BYTES = 1 << 20


class Socket(Protocol):
    """See `_private.EngineSocket`."""

    @property
    def ping_timeout(self) -> float: ...
    def is_upgraded(self) -> bool: ...
    def is_ping_queued(self) -> bool: ...
    def ignore_further_pongs(self) -> None: ...
    def leave_room_for_ping(self) -> None: ...
    def limit_batch_bytes(self, limit: float, /) -> None: ...


class ReadPings:
    def __init__(self, socket: Socket) -> None:
        self._socket = socket
        self._unpinged_bytes = 0
        self._poll_bytes = STEP_BYTES
        # When the last response was sent, if it has reached its limit.
        self._filled_at: float | None = None
        socket.ignore_further_pongs()
        socket.leave_room_for_ping()
        # A poll may be waiting already.
        self.before_batch(is_last=False)

    def before_batch(self, is_last: bool) -> None:
        """The last batch of a session takes all that is left."""
        if self._filled_at is not None:
            is_fast = time.monotonic() - self._filled_at < POLL_SHARE * self._socket.ping_timeout
            self._poll_bytes = 2 * self._poll_bytes if is_fast else STEP_BYTES
            self._filled_at = None
        else:
            # The link may be slower at the next burst.
            self._poll_bytes = STEP_BYTES
        self._poll_bytes = min(self._poll_bytes, MOST_BYTES)
        limit = MOST_BYTES if self._socket.is_upgraded() else self._poll_bytes
        self._socket.limit_batch_bytes(math.inf if is_last else limit)

    def is_ping_due(self, size: int) -> bool:
        """For this many bytes that bypass the queue."""
        return self._unpinged_bytes + size > STEP_BYTES

    def on_written(self, size: int, has_ping: bool) -> None:
        self._unpinged_bytes = size if has_ping else self._unpinged_bytes + size

    def with_pings(self, packets: list[Any], size: int) -> list[Any]:
        if not self._socket.is_upgraded():
            if size >= self._poll_bytes:
                self._filled_at = time.monotonic()
            # Engine.IO's own ping may be far back in the queue.
            return [Packet(PING), *packets] if self._socket.is_ping_queued() else packets
        batch = []
        for packet in packets:
            if self._unpinged_bytes >= STEP_BYTES:
                self._unpinged_bytes = 0
                batch.append(Packet(PING))
            self._unpinged_bytes += getattr(packet, "charged", 0)
            batch.append(packet)
        return batch
