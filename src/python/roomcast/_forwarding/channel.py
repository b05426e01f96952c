"""The ASGI messages of one request between two servers: a visit, in the engine's words.

A text frame is a WebSocket's text. A binary frame has any other message or a signal, in the
format 4 of `marshal`, which all versions of Python read. An empty one is the signal `DECLINED`.
"""

import asyncio
import marshal
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from .. import _messages
from .._node import Node
from .._writes.batch import Batch, Message, framed, unframed

# The holder's signals. The application reads the request's body:
GO = "go"
# The holder has not called the application, or the call has ended:
DECLINED, RETURNED, RAISED = "declined", "returned", "raised"
# Up to this much is taken from the engine ahead of the reader. The end of a channel is behind
# its messages, and an application that only sends has to notice it too.
AHEAD_BYTES = 64 << 10


class Channel:
    def __init__(self, node: Node, number: int, is_holder: bool, is_writable: bool = True) -> None:
        self.number = number
        self.is_closed = False
        #: Whether the other server has ended the channel, or has vanished. If so, `is_broken` too.
        self.is_lost = self.is_broken = False
        #: The HTTP status if the engine could not open the channel.
        self.status = 0
        self._native = node.native
        self._changed = asyncio.Event()
        self._text_type = "websocket.receive" if is_holder else "websocket.send"
        self._inbox: deque[Message] = deque()
        self._inbox_bytes = 0
        self._is_readable = False
        self._is_writable = is_writable
        self._sending = asyncio.Lock()

    def on_step(self, header: _messages.Step, payload: bytes) -> None:
        if header["step"] == "readable":
            self._is_readable = True
            self._fetch()
        elif header["step"] == "writable":
            self._is_writable = True
        elif header["step"] == "response":
            self.status = header["status"]
        elif header["step"] == "closed":
            self._add(payload)
            self.is_lost, self.is_closed = not self.is_closed, True
        else:
            self.is_broken = True
        self._changed.set()

    async def receive(self) -> Any:
        """The next message or signal. `None` after the last one."""
        while not (self._inbox or self.is_closed):
            self._changed.clear()
            await self._changed.wait()
        if not self._inbox:
            return None
        is_text, payload = self._inbox.popleft()
        self._inbox_bytes -= len(payload) + 1
        self._fetch()
        if is_text:
            return {"type": self._text_type, "text": payload.decode()}
        return marshal.loads(payload) if payload else DECLINED

    async def send(self, message: Any) -> bool:
        """Waits until the engine has room for it. Returns false if the channel has ended."""
        frames = encode(message)
        if self._is_writable and not self._sending.locked():
            return self._write(frames)
        async with self._sending:
            while not (self._is_writable or self.is_closed):
                self._changed.clear()
                await self._changed.wait()
            return self._write(frames)

    def write(self, batch: Batch) -> bool:
        """Sends the messages of a WebSocket, unless that needs a wait."""
        if not self._is_writable or self._sending.locked():
            return False
        if all(is_text for is_text, _ in batch.messages):
            return self._write(batch.encode(None))
        return self._write(
            b"".join(
                framed([it]) if it[0] else encode({"type": "websocket.send", "bytes": it[1]})
                for it in batch.messages
            )
        )

    def end(self, signal: str | None = None) -> None:
        """The other server still gets the messages so far."""
        if signal:
            self._write(encode(signal))
        self._native.end(self.number)
        self.is_closed = True
        self._changed.set()

    def _write(self, frames: bytes) -> bool:
        if not self.is_closed:
            self._is_writable = self._native.send(self.number, frames)
        return not self.is_closed

    def _fetch(self) -> None:
        if self._is_readable and self._inbox_bytes < AHEAD_BYTES and not self.is_closed:
            self._is_readable = False
            self._add(self._native.receive(self.number))
            self._native.resume(self.number)

    def _add(self, frames: bytes) -> None:
        for message in unframed(frames):
            self._inbox.append(message)
            self._inbox_bytes += len(message[1]) + 1


def encode(message: Any) -> bytes:
    if isinstance(message, dict) and isinstance(text := message.get("text"), str):
        return framed([(True, text.encode())])
    try:
        data = marshal.dumps(message, 4)
    except ValueError:
        data = marshal.dumps(_plain(message), 4)
    return framed([(False, data)])


def _plain(value: Any) -> Any:
    """`marshal` refuses subclasses, such as `HTTPStatus`."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, Mapping):
        return {_plain(key): _plain(item) for key, item in value.items()}
    if isinstance(value, Iterable) and not isinstance(value, bytes | bytearray | memoryview):
        return (tuple if isinstance(value, tuple) else list)(map(_plain, value))
    return int(value) if isinstance(value, int) and not isinstance(value, bool) else value
