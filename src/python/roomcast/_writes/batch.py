"""Encodes several WebSocket messages as one buffer of frames, which their recipients share."""

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

# Whether it is text, and its payload.
Message = tuple[bool, bytes]
PING: Message = (True, b"2")
# A shorter batch is compressed for each client, because it needs the earlier messages to get small.
SHARED_DEFLATE_MESSAGES = 8
# A batch with this many messages is long, and a connection gets this much of those uncompressed.
PLAIN_MESSAGES = 200
PLAIN_BYTES = 1 << 20
_PING_FRAME = b"\x81\x012"
_TEXT = 0x81
_BINARY = 0x82
_COMPRESSED = 0x40


class Deflate(NamedTuple):
    """The permessage-deflate extension of a connection (RFC 7692)."""

    window_bits: int
    # The web server's own compressor. `None` if no message may refer to an earlier one.
    context: "zlib._Compress | None"


class Batch:
    """It is made from messages, or from their uncompressed frames."""

    __slots__ = ("_deflated", "_length", "_messages", "_plain", "charged", "deliveries", "pings")

    def __init__(
        self, content: list[Message] | bytes, charged: int = 0, deliveries: int = 0
    ) -> None:
        self._plain, self._messages = (
            (content, []) if isinstance(content, bytes) else (b"", content)
        )
        # Its share of each recipient's backlog.
        self.charged = charged
        self.deliveries = deliveries
        self.pings = (
            self.messages.count(PING) if self._messages or _PING_FRAME in self._plain else 0
        )
        self._deflated: dict[tuple[int, int], bytes] = {}
        self._length = 0

    @property
    def messages(self) -> list[Message]:
        self._messages = self._messages or list(unframed(self._plain))
        return self._messages

    @property
    def length(self) -> int:
        """The characters of its text messages, plus the bytes of the others."""
        self._length = self._length or sum(
            len(payload.decode() if is_text else payload) for is_text, payload in self.messages
        )
        return self._length

    def encode(self, deflate: Deflate | None) -> bytes:
        """The result must be the next data on the connection, because its context has changed."""
        if deflate is None:
            self._plain = self._plain or framed(self._messages)
            return self._plain
        if deflate.context is None:
            return self._shared(deflate.window_bits, zlib.Z_FULL_FLUSH)
        if len(self.messages) < SHARED_DEFLATE_MESSAGES:
            return self._compressed(deflate.context, zlib.Z_SYNC_FLUSH)
        # The client's window gets data that this context has not seen, so the context must forget
        # its own. The output is an empty block, which the client does not need.
        deflate.context.flush(zlib.Z_FULL_FLUSH)
        return self._shared(deflate.window_bits, zlib.Z_SYNC_FLUSH)

    def _shared(self, window_bits: int, flush: int) -> bytes:
        """Refers to no data before this batch, so it is valid after any history."""
        key = (window_bits, flush)
        if key not in self._deflated:
            self._deflated[key] = self._compressed(zlib.compressobj(wbits=-window_bits), flush)
        return self._deflated[key]

    def _compressed(self, context: "zlib._Compress", flush: int) -> bytes:
        # Each flush ends with the same four bytes, which the receiver adds again.
        messages = [
            (is_text, (context.compress(payload) + context.flush(flush))[:-4])
            for is_text, payload in self.messages
        ]
        return framed(messages, _COMPRESSED)


class Encoder:
    """Encodes the batches of one connection.

    A client inflates each message separately. For the small messages of a long replay, that takes
    the Node.js client several times as long as all its other work. So the first long batches stay
    uncompressed, unless the link turns out to be the bottleneck.
    """

    def __init__(self, deflate: Deflate | None) -> None:
        self._deflate = deflate
        self._plain_bytes = PLAIN_BYTES if deflate else 0

    def encode(self, batch: Batch) -> bytes:
        if self._plain_bytes <= 0 or len(batch.messages) < PLAIN_MESSAGES:
            return batch.encode(self._deflate)
        data = batch.encode(None)
        self._plain_bytes -= len(data)
        return data

    def on_backpressure(self) -> None:
        self._plain_bytes = 0


def is_event(is_text: bool, payload: bytes) -> bool:
    """Whether a message begins a Socket.IO event, with the default serializer or MessagePack."""
    return payload.startswith((b"42", b"45")) if is_text else payload.startswith(b"\xa4type\x02", 1)


def framed(messages: Iterable[Message], flags: int = 0) -> bytes:
    parts: list[bytes] = []
    for is_text, payload in messages:
        kind = flags | (_TEXT if is_text else _BINARY)
        size = len(payload)
        if size < 126:
            head = struct.pack("!BB", kind, size)
        elif size < 1 << 16:
            head = struct.pack("!BBH", kind, 126, size)
        else:
            head = struct.pack("!BBQ", kind, 127, size)
        parts += (head, payload)
    return b"".join(parts)


def unframed(frames: bytes) -> Iterator[Message]:
    """The inverse of `framed`."""
    end = 0
    while end < len(frames):
        is_text, size, start = frames[end] == _TEXT, frames[end + 1], end + 2
        if size >= 126:
            start += 2 if size == 126 else 8
            size = int.from_bytes(frames[end + 2 : start], "big")
        end = start + size
        yield is_text, frames[start:end]
