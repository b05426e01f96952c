"""Calls the application for the requests that other servers forward, as a web server would."""

import asyncio
import contextlib
import contextvars
from typing import Any

from .._errors import logger
from .._forwarding.channel import DECLINED, GO, RAISED, RETURNED, Channel
from .._forwarding.serving import Serving
from .._lifecycle.running import Server
from .._runtime import enter_context
from .._web.wires import Wire
from .._writes.batch import Batch
from .asgi import RESTART, Application, Message, Scope, is_event_source, is_socket_io

# A larger part of a response is split, so that its copies stay small.
PIECE_BYTES = 256 << 10
# A WebSocket's close code for a broken connection.
ABNORMAL = 1006


class ClientGone(ConnectionError):
    """ASGI's error for a `send` after the client has disconnected."""


class Holder:
    def __init__(self, app: Application, context: contextvars.Context) -> None:
        #: The state of this process's lifespan.
        self.state: dict[str, Any] | None = None
        self._app = app
        self._context = context

    def accept(self, server: Server, channel: Channel) -> None:
        server.node.runtime.spawn(self._serve(server.serving, channel))

    async def _serve(self, serving: Serving, channel: Channel) -> None:
        signal, path = DECLINED, None
        try:
            scope, first = await channel.receive()
            if serving.takes(scope["query_string"]):
                signal, path = RAISED, scope["path"]
                await self._call(serving, Visit(channel, scope, first))
                signal = RETURNED
        except ClientGone:
            pass
        except Exception:
            logger.exception("the application has raised an exception for the path %r", path)
        finally:
            serving.lasting.discard(channel)
            channel.end(signal)

    async def _call(self, serving: Serving, visit: "Visit") -> None:
        enter_context(self._context)
        scope = visit.scope
        if self.state is not None:
            scope["state"] = self.state.copy()
        # A shutdown closes the sessions of Socket.IO itself, after their last messages.
        is_session = is_socket_io(scope)
        if not is_session and (scope["type"] == "websocket" or is_event_source(scope)):
            serving.add_lasting(visit.channel)
        with contextlib.nullcontext() if is_session else serving.sessions.handlers.track_request():
            await self._app(scope, visit.receive, visit.send)


class Visit(Wire):
    """The `receive` and `send` of one request."""

    def __init__(self, channel: Channel, scope: Scope, first: Message | None) -> None:
        self.channel = channel
        self.scope = scope
        self._first = first
        self._awaits_go = first is None or bool(first.get("more_body"))
        self._is_websocket = scope["type"] == "websocket"
        # Before this version of ASGI, a `send` to a client that has gone does nothing.
        version = scope.get("asgi", {}).get("spec_version", "2.0")
        self._raises = self._is_websocket or [*map(int, version.split("."))] >= [2, 4]

    async def receive(self) -> Message:
        message, self._first = self._first, None
        if message is None:
            if self._awaits_go:
                self._awaits_go = False
                await self.channel.send(GO)
            message = await self.channel.receive()
        if message is not None:
            return message
        if self._is_websocket:
            code = ABNORMAL if self.channel.is_broken else RESTART
            return {"type": "websocket.disconnect", "code": code}
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        message = _with_lists(message)
        body = message.get("body") or b""
        while len(body) > PIECE_BYTES and not self.channel.is_closed:
            body = memoryview(body)
            await self.channel.send({**message, "body": body[:PIECE_BYTES], "more_body": True})
            message = {**message, "body": (body := body[PIECE_BYTES:])}
        if not await self.channel.send(message):
            if self._raises:
                raise ClientGone("the client has disconnected")
            await asyncio.sleep(0)

    def write(self, batch: Batch) -> bool:
        return self.channel.write(batch)


def _with_lists(message: Message) -> Message:
    """ASGI allows any iterable of headers, which may be read only once."""
    headers = message.get("headers")
    return message if headers is None else {**message, "headers": [*map(tuple, headers)]}
