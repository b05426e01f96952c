"""Assembles Socket.IO packets from their parts, and identifies those that cannot be decoded."""

import re
from typing import Any, NamedTuple

from socketio import packet

from .cursor import parse_offset

# The start of an event or acknowledgement of the default serializer: the number of attachments, the
# namespace, the reserved event name, and the offset of a kept message.
_TEXT_START = re.compile(r'(?:[23]|[56](\d{1,9})-)(?:(/[^,]*),)?\d*\[("~rc",(?:"([^"]*)",)?)?')
# The start of a kept message in MessagePack, up to the length of its offset. The namespace precedes
# or follows the data.
_PACKED_START = re.compile(
    rb"\x83\xa4type.(?:\xa3nsp\xd9?.(/[ -~]*))?"
    rb"\xa4data(?:[\x93-\x9f]|\xdc..|\xdd....)\xa3~rc([\xa0-\xbf])",
    re.DOTALL,
)
_PACKED_END = re.compile(rb"\xa3nsp\xd9?.(/[ -~]*)\Z", re.DOTALL)
# The number of bytes that are searched for a namespace at the end of a packet.
_SEARCH_BYTES = 512
_TYPES = range(packet.CONNECT, packet.BINARY_ACK + 1)
EVENTS = (packet.EVENT, packet.BINARY_EVENT)
ACKS = (packet.ACK, packet.BINARY_ACK)


class Decoded(NamedTuple):
    type: int
    namespace: str
    id: int | None
    data: Any
    # The length of all its parts.
    size: int


class Refused(NamedTuple):
    """A packet that cannot be decoded, as far as it can be read without the serializer."""

    error: Exception
    # `None` if the packet is illegible, and so may be a kept message or a control.
    namespace: str | None = None
    # `None` unless it is known to be a kept message.
    offset: str | None = None
    attachments: int = 0


class Decoder:
    """The decoder of one connection."""

    def __init__(self, packet_class: Any) -> None:
        self._packet_class = packet_class
        # The packet that waits for attachments.
        self._packet: Any = None
        self._head: str | bytes = ""
        self._parts = 0
        self._size = 0
        # The number of attachments of a refused packet that have yet to arrive.
        self._skipped = 0

    def add(self, part: str | bytes) -> Decoded | Refused | None:
        """Takes the data of an Engine.IO message. Returns `None` unless that ends a packet."""
        if self._skipped:
            self._skipped -= 1
            return None
        try:
            return self._decode(part)
        except Exception as error:
            self._packet = None
            refused = self._identify(error)
            self._skipped = max(0, refused.attachments + 1 - self._parts)
            return refused

    def _decode(self, part: str | bytes) -> Decoded | None:
        if self._packet is None:
            self._head, self._parts = part, 1
            self._size = len(part)
            self._packet = self._packet_class(encoded_packet=part)
            if self._packet.packet_type in (packet.BINARY_EVENT, packet.BINARY_ACK):
                return None
        else:
            self._parts += 1
            self._size += len(part)
            if not self._packet.add_attachment(part):
                return None
        whole, self._packet = self._packet, None
        kind, data = whole.packet_type, whole.data
        if kind not in _TYPES or (kind in EVENTS and not (isinstance(data, list) and data)):
            raise ValueError("expected a Socket.IO packet")
        return Decoded(kind, whole.namespace or "/", whole.id, data, self._size)

    def _identify(self, error: Exception) -> Refused:
        head = self._head
        if isinstance(head, str) and (text := _TEXT_START.match(head)):
            attachments, namespace, reserved, offset = text.groups()
            # A custom serializer can hide an offset.
            is_unkept = not reserved and self._packet_class is packet.Packet
            if is_unkept or parse_offset(offset or ""):
                return Refused(error, namespace or "/", offset, int(attachments or 0))
        elif isinstance(head, bytes) and (packed := _PACKED_START.match(head)):
            end = _PACKED_END.search(head[-_SEARCH_BYTES:])
            path = packed[1] or (end[1] if end else None)
            offset = head[packed.end() : packed.end() + (packed[2][0] & 0x1F)].decode("latin-1")
            if path and parse_offset(offset):
                return Refused(error, path.decode(), offset)
        return Refused(error)
