"""Forwards requests to the worker that owns their session, and serves those that other workers
forward.
"""

import asyncio
import contextlib
import contextvars
import io
import itertools
import types
from collections import deque
from collections.abc import Callable, Iterator
from http.client import responses
from typing import Any
from urllib.parse import parse_qsl

from .. import _messages
from .._node import Node
from .._private import FORWARDED, Environ, Function, Headers, Internals
from .._runtime import Condition, Task, call, current_task, enter_context
from .._sessions.connection import Connection
from .._sessions.sessions import Sessions
from .._web import client_address
from .._web.wires import Wire
from .._writes import BATCH_BYTES, Writes
from .._writes.batch import Batch, Message, framed, is_event, unframed
from .channel import DECLINED, Channel, encode
from .environ import environ_of, is_header, uri_of
from .passing import Passing
from .receipts import PollBody

# The client's own web server sets these.
OWN_HEADERS = {"connection", "content-length", "date", "keep-alive", "server", "transfer-encoding"}
# The response to a request that is not for the session of its stream.
MISREAD = b"the servers read this request differently"
# The result of `forward` if the owner has not responded.
FAILED = object()
# Writes frames from the given event loop, and returns whether it could.
TakeAll = Callable[[bytes, object], bool]


class Exchange(Wire):
    """A forwarded request, on either server. After an upgrade, it is the WebSocket between them."""

    def __init__(self, node: Node, internals: Internals, writes: Writes, number: int) -> None:
        self.number = number
        self.response: tuple[_messages.HttpResponse, bytes] | None = None
        self.connection: Connection | None = None
        # Called if the exchange ends before this server has responded.
        self.on_abandoned: Callable[[], None] | None = None
        self.is_upgrade = False
        # Whether a POST of the same session is on its way. The end of a poll would overtake it.
        self.awaits_post: Callable[[], bool] = lambda: False
        self.is_closed = False
        # Whether the other server has vanished without ending the WebSocket.
        self.is_broken = False
        self.changed = Condition(node.runtime)
        self._native = node.native
        self._internals = internals
        self._writes = writes
        self._is_readable = False
        # The frames that have left the engine, and the rest of the batch before them.
        self._inbox: deque[bytes] = deque()
        self._batch: Iterator[Message] | None = None
        # Set while the reader waits, if batches may bypass it.
        self._take_all: TakeAll | None = None
        self._is_writable = True

    def on_step(self, header: _messages.Step, payload: bytes) -> None:
        if header["step"] == "readable":
            self._is_readable = True
            return self._writes.hold(self) if self._take_all else self.release(None)
        if header["step"] == "response":
            self.response = (header, payload)
        elif header["step"] == "writable":
            self._is_writable = True
        elif header["step"] == "broken":
            self.is_broken = True
        elif header["step"] == "stalled" and self.connection:
            self.connection.abort()
        else:
            self._inbox.append(payload)
            self.is_closed = True
            if self.on_abandoned:
                self.on_abandoned()
        self.changed.notify()

    def release(self, loop: object) -> None:
        """Takes the waiting messages from the engine. `loop` is the caller's event loop."""
        if not self._is_readable:
            return
        self._is_readable = False
        frames = self._native.receive(self.number)
        if frames and self._take_all and self._take_all(frames, loop):
            self._native.resume(self.number)
        else:
            self._inbox.append(frames)
            self.changed.notify()

    def respond(self, status: str, headers: Headers, body: bytes) -> None:
        self.on_abandoned = None
        self._native.respond(self.number, int(status[:3]), _encoded(headers), body)

    def accept(self) -> Any:
        """Returns a WebSocket with the interface of Engine.IO's drivers."""
        self.respond("101", [], b"")
        adapt = self._internals.adapt
        return types.SimpleNamespace(
            send=adapt(self.send),
            wait=adapt(self.wait),
            close=adapt(lambda: call(self.end)),
            abort=self.end,
            is_forwarded=True,
            wire=self,
        )

    async def send(self, message: str | bytes) -> None:
        if self.is_closed:
            raise ConnectionError("the WebSocket has closed")
        self._is_writable = False
        frame = framed([(True, message.encode()) if isinstance(message, str) else (False, message)])
        if not self._native.send(self.number, frame):
            await self.changed.wait_for(lambda: self._is_writable or self.is_closed)
        self._is_writable = True

    def write(self, batch: Batch) -> bool:
        if self.is_closed or not self._is_writable:
            return False
        self._is_writable = self._native.send(self.number, batch.encode(None))
        return True

    async def wait(self, take_all: TakeAll | None = None) -> str | bytes | None:
        """Returns the next message. Until it refuses, `take_all` gets whole batches instead."""
        while True:
            if self._batch:
                for is_text, payload in self._batch:
                    return payload.decode() if is_text else payload
                self._batch = None
                self._native.resume(self.number)
            self._take_all = take_all
            try:
                await self.changed.wait_for(lambda: self._inbox or self.is_closed)
            finally:
                self._take_all = None
            if not self._inbox:
                return None
            self._batch = unframed(self._inbox.popleft())

    def confirm(self) -> None:
        self._native.confirm(self.number)
        self.end()

    def hang_up(self) -> None:
        """Ends a poll at once, and a WebSocket after the messages that its owner has queued.

        A pending upgrade or a poll beside a POST continues, and needs a further call.
        """
        if self.connection:
            self.connection.start_timeout()
            self._native.hang_up(self.number)
        elif not (self.is_upgrade or self.awaits_post()):
            self.end()

    def end(self) -> None:
        self._native.end(self.number)
        self.is_closed = True
        self.changed.notify()


class Forwarding:
    def __init__(
        self,
        node: Node,
        internals: Internals,
        sessions: Sessions,
        serve: Callable[[Environ, Any], Task[Any]],
    ) -> None:
        # The polls and WebSockets that this server forwards, which last until they are ended.
        self.lasting: set[Exchange] = set()
        #: Serves a request that another server forwards for `sticky`.
        self.on_visit: Callable[[Channel], None] = lambda channel: channel.end(DECLINED)
        self._channels: dict[int, Channel] = {}
        self._abandons_upgrades = False
        self._posting: set[str] = set()
        self._open: dict[int, Exchange] = {}
        self._node = node
        self._internals = internals
        self._sessions = sessions
        self._serve = serve
        self.passing = Passing(node, internals, sessions, serve)
        node.handlers["exchange"] = self._on_step

    async def forward(self, session: str, environ: Environ, start_response: Any) -> Any:
        if await self.passing.send(session, environ):
            return None
        internals = self._internals
        method = environ["REQUEST_METHOD"]
        headers = [
            (name.removeprefix("HTTP_").replace("_", "-"), value)
            for name, value in environ.items()
            if is_header(name)
        ]
        uri = uri_of(environ)
        body = await self._read_body(environ)
        with self._node.lock:
            exchange = self._add(
                self._node.native.forward(
                    session, client_address(environ), method, uri, _encoded(headers), body
                )
            )
        exchange.is_upgrade = "HTTP_UPGRADE" in environ
        if method == "GET":
            exchange.awaits_post = lambda: session in self._posting and not self._abandons_upgrades
            self.lasting.add(exchange)
        elif method == "POST":
            self._posting.add(session)
        if exchange.is_upgrade and self._abandons_upgrades:
            exchange.end()
        is_responding = False
        try:
            await exchange.changed.wait_for(lambda: exchange.response or exchange.is_closed)
            if exchange.response is None:
                return FAILED
            head, body = exchange.response
            if head["status"] != 101:
                status = f"{head['status']} {responses.get(head['status'], 'Error')}"
                headers = [
                    (name.title(), value)
                    for name, value in head["headers"]
                    if name not in OWN_HEADERS
                ]
                response = await internals.respond(status, headers, body, environ, start_response)
                if method != "GET":
                    return response
                is_responding = True
                return self._confirm_when_written(exchange, response)
            result = await internals.accept_websocket(
                lambda client: self._relay(client, exchange), environ, start_response
            )
            # Sanic needs a response after a WebSocket.
            return (
                await internals.respond("200 OK", [], b"", environ)
                if isinstance(result, dict)
                else result
            )
        finally:
            if method == "POST":
                self._posting.discard(session)
            if not is_responding:
                self._remove(exchange)

    def visit(self, holder: int, head: object) -> Channel:
        """Opens a channel to the holder of a browser, with its first message."""
        number, is_writable = self._node.native.visit(holder, encode(head))
        channel = self._channels[number] = Channel(self._node, number, False, is_writable)
        return channel

    def abandon_upgrades(self) -> None:
        """Ends the pending upgrades and all further ones. The engine then ends their sessions."""
        self._abandons_upgrades = True
        for exchange in self.lasting.copy():
            if exchange.is_upgrade and not exchange.connection:
                exchange.end()

    def end_all(self) -> None:
        for exchange in self._open.copy().values():
            exchange.end()
        for channel in self._channels.copy().values():
            channel.end()

    def _confirm_when_written(self, exchange: Exchange, response: Any) -> Any:
        """The owner of a session may wait for the receipt of a poll's response."""
        self._open.pop(exchange.number, None)
        self.lasting.discard(exchange)
        if not self._internals.is_async:
            return PollBody(response, self._node.runtime, exchange.confirm)
        # An ASGI server has written the response. aiohttp and Sanic do so in this step of the task.
        asyncio.get_running_loop().call_soon(exchange.confirm)
        return response

    async def _read_body(self, environ: Environ) -> bytes:
        length = int(environ.get("CONTENT_LENGTH") or 0)
        # One byte too many makes the owner end the session.
        left = int(min(length, self._internals.eio.max_http_buffer_size + 1))
        parts = []
        while left > 0:
            part = await call(environ["wsgi.input"].read, left)
            if not part:
                return b"1"  # the close packet, because the client's messages are incomplete
            parts.append(part)
            left -= len(part)
        return b"".join(parts)

    async def _relay(self, client: Any, owner: Exchange) -> list[bytes]:
        is_writing = True
        writes = self._sessions.writes
        singles = itertools.count()
        has_wire = False
        # Tracing middleware finds the WebSocket's span there.
        context = contextvars.copy_context()

        def write_all(frames: bytes, loop: object) -> bool:
            # Only a large message makes a batch exceed the engine's window by that much.
            if len(frames) > 3 * BATCH_BYTES:
                return False
            batch = writes.forwarded_batch_of(frames)
            if not connection.write(batch, loop):
                return False
            writes.batched += batch.deliveries
            return True

        async def next_single() -> str | bytes | None:
            nonlocal has_wire
            if next(singles) == 1:
                has_wire = writes.is_batching and connection.find_wire()
            message = await owner.wait(write_all if has_wire else None)
            if message is None:
                self._sessions.linger(connection)
            elif _is_event(message):
                with self._node.lock:
                    writes.single += 1
                    writes.blame(connection, connection.obstacle, 1)
            connection.drain()
            return message

        async def copy(wait: Function, send: Function) -> None:
            # Each web server has its own exceptions for a closed connection.
            try:
                with contextlib.suppress(Exception):
                    await copy_messages(wait, send)
            finally:
                self._sessions.linger(connection)

        async def pass_on(message: str | bytes) -> None:
            # After the owner's end, the client's last pong still has to be read.
            with contextlib.suppress(ConnectionError):
                await owner.send(message)

        async def write() -> None:
            nonlocal is_writing
            enter_context(context)
            connection.tasks.add(current_task())
            try:
                await copy(next_single, client.send)
                await connection.hang_up(confirms=not owner.is_broken)
            finally:
                is_writing = False
                owner.end()

        with self._sessions.track(client) as connection:
            owner.connection = connection
            self._node.runtime.spawn(write())
            # This is how Sanic reports a closed connection. The wait below ends in any case,
            # because the connection lingers.
            with contextlib.suppress(asyncio.CancelledError):
                await copy(client.wait, pass_on)
            owner.end()
            await owner.changed.wait_for(lambda: not is_writing)
        return []

    def _on_step(self, header: _messages.Step, payload: bytes) -> None:
        number = header["exchange"]
        if header["step"] == "request":
            self._accept(header, payload)
        elif exchange := self._open.get(number):
            exchange.on_step(header, payload)
        elif channel := self._channels.get(number):
            if header["step"] == "closed":
                del self._channels[number]
            channel.on_step(header, payload)
        elif header["step"] == "readable" and self._node.native.admit_visit(number):
            channel = self._channels[number] = Channel(self._node, number, True)
            channel.on_step(header, payload)
            self.on_visit(channel)

    def _accept(self, request: _messages.HttpRequest, body: bytes) -> None:
        exchange = self._add(request["exchange"])
        # Engine.IO takes the first value of a repeated parameter.
        query = dict(reversed(parse_qsl(request["query"])))
        is_upgrade = any(name == "upgrade" for name, _ in request["headers"])
        # Middleware has only run on the other server, which may have read another id.
        if not self._node.native.admit(exchange.number, query.get("sid", ""), is_upgrade):
            exchange.respond("400", [("Content-Type", "text/plain")], MISREAD)
            return self._remove(exchange)
        session = self._sessions.by_id.get(query.get("sid", ""))
        if session and request["method"] == "GET" and query.get("transport") != "websocket":
            # The messages in the response would be lost.
            exchange.on_abandoned = lambda: self._node.runtime.spawn(session.close())
        environ = environ_of(request, len(body), self._internals.handshake(query.get("sid", "")))
        stream = io.BytesIO(body)
        environ["wsgi.input"] = types.SimpleNamespace(
            read=self._internals.adapt(lambda size=None: call(stream.read, size))
        )
        environ[FORWARDED] = exchange

        async def serve() -> None:
            if session:
                session.enter_context()
            try:
                if session and request["isBroken"]:
                    await session.close()
                await self._serve(environ, None)
            finally:
                self._remove(exchange)

        self._node.runtime.spawn(serve())

    def _add(self, number: int) -> Exchange:
        exchange = self._open[number] = Exchange(
            self._node, self._internals, self._sessions.writes, number
        )
        return exchange

    def _remove(self, exchange: Exchange) -> None:
        self._open.pop(exchange.number, None)
        self.lasting.discard(exchange)
        exchange.end()


async def copy_messages(wait: Function, send: Function) -> None:
    while (message := await call(wait)) is not None:
        await call(send, message)
        # An idle client would retain its last message.
        del message


def _is_event(message: str | bytes) -> bool:
    if isinstance(message, str):
        return is_event(True, message[:2].encode())
    return is_event(False, message)


def _encoded(headers: Headers) -> list[tuple[str, bytes]]:
    return [(name, str(value).encode(errors="replace")) for name, value in headers]
