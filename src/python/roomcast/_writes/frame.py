"""The unit that sessions hold and queue, and that batches consist of."""

import base64

import engineio.packet

from .batch import PING, Message


class Frame:
    """An Engine.IO message that all its recipients share.

    Unlike engine.io's packet, it keeps no encoded copy.
    """

    __slots__ = ("binary", "body", "charged", "head", "is_delivery")
    packet_type = engineio.packet.MESSAGE

    def __init__(self, head: bytes, body: bytes, binary: bool) -> None:
        self.head = head
        self.body = body
        self.binary = binary
        # Its share of the client's backlog.
        self.charged = len(body)
        # Whether it begins an event, which the metrics count.
        self.is_delivery = False

    @property
    def data(self) -> str | bytes:
        return (
            self.head + self.body
            if self.binary
            else (self.head + self.body).decode(errors="replace")
        )

    def encode(self, b64: bool = False) -> str | bytes:
        if not self.binary:
            return b"".join((b"4", self.head, self.body)).decode(errors="replace")
        return (
            "b" + base64.b64encode(self.head + self.body).decode() if b64 else self.head + self.body
        )

    def message(self) -> Message:
        """What a WebSocket makes of `encode`."""
        if self.binary:
            return False, self.head + self.body
        text = b"4" + self.head + self.body
        return True, text if text.isascii() else text.decode(errors="replace").encode()


class Ping(Frame):
    """Engine.IO's ping, as a part of a batch."""

    def __init__(self) -> None:
        super().__init__(b"", b"", False)

    def message(self) -> Message:
        return PING
