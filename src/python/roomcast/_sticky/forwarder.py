"""Passes one request to its holder, and the response back."""

import asyncio
import contextlib
import enum

from .._errors import Error
from .._forwarding.channel import DECLINED, GO, RAISED, RETURNED, Channel
from .._lifecycle.running import Server
from .asgi import (
    RESTART,
    Message,
    Receive,
    Scope,
    Send,
    header,
    is_event_source,
    is_socket_io,
    refuse,
)

# A body of up to this size is read at once, which saves a round trip.
SMALL_BODY_BYTES = 32 << 10
# After a client has gone, the application has this long to take its last messages.
LAST_MESSAGES_SECONDS = 5
# The other entries of a scope belong to this process.
SCOPE = ["type", "asgi", "http_version", "method", "scheme", "path", "raw_path", "root_path"]
SCOPE += ["query_string", "headers", "client", "server", "subprotocols"]
# The other extensions refer to files, or to objects of this process.
EXTENSIONS = {"tls", "websocket.http.response"}
EXTENSIONS |= {"http.response.early_hint", "http.response.push", "http.response.trailers"}


class Outcome(enum.Enum):
    ENDED = enum.auto()
    #: The holder has not begun the request, and its browser needs another one.
    DECLINED = enum.auto()
    #: The holder has vanished before it responded, and the request may be repeated.
    BROKEN = enum.auto()


class Forwarder:
    def __init__(self, server: Server, scope: Scope, receive: Receive) -> None:
        self._server = server
        self._scope = scope
        self._receive = receive
        self._is_websocket = scope["type"] == "websocket"
        # The request's first message, which each attempt sends with the scope.
        self._first: Message | None = None
        self._may_repeat = scope.get("method", "GET") in ("GET", "HEAD")
        self._has_responded = self._has_left = self._has_trailers = False
        # What ends a lasting response if the holder does not. A web server cuts any other one off.
        self._end: Message | None = None
        if self._is_websocket:
            self._end = {"type": "websocket.close", "code": RESTART}
        elif is_event_source(scope):
            self._end = {"type": "http.response.body"}

    async def receive(self) -> Message:
        """For the application in this process, after an attempt has failed."""
        message, self._first = self._first, None
        return message or await self._receive()

    async def attempt(self, holder: int, send: Send) -> Outcome:
        scope, serving = self._scope, self._server.serving
        if self._first is None and not _has_large_body(scope):
            self._first = await self._receive()
            if self._first["type"].endswith("disconnect"):
                return Outcome.ENDED
        head = {name: scope[name] for name in SCOPE if name in scope}
        if (extensions := scope.get("extensions")) is not None:
            head["extensions"] = {name: extensions[name] for name in extensions.keys() & EXTENSIONS}
        try:
            channel = serving.forwarding.visit(holder, [head, self._first])
        except Error:
            return Outcome.DECLINED  # this server has stopped
        try:
            if self._end or (scope.get("method") == "GET" and is_socket_io(scope)):
                serving.add_lasting(channel)
            signal = await self._relay(channel, send)
        finally:
            serving.lasting.discard(channel)
            channel.end()
        if signal == RAISED:
            raise Error("the application has failed in another process: see the log of that")
        if signal == RETURNED or self._has_left:
            return Outcome.ENDED
        if self._has_responded:
            if self._end:
                with contextlib.suppress(OSError, RuntimeError):  # it has just closed
                    await send(self._end)
            return Outcome.ENDED
        if signal == DECLINED or channel.status == 410:
            return Outcome.DECLINED
        if self._may_repeat and channel.is_lost and not channel.status:
            # The request itself may be what has ended the process.
            self._may_repeat = False
            return Outcome.BROKEN
        await refuse(scope, send, 502 if channel.is_lost and not channel.status else 503)
        return Outcome.ENDED

    async def _relay(self, channel: Channel, send: Send) -> str | None:
        """Returns the holder's last signal, or `None` if the channel has ended without one."""
        # Until the application reads a body, the request can still go to another server.
        is_whole = self._first is not None and not self._first.get("more_body")
        reader = asyncio.create_task(self._read_client(channel)) if is_whole else None
        try:
            while (message := await channel.receive()) is not None:
                if message == GO:
                    self._may_repeat = False
                    reader = asyncio.create_task(self._read_client(channel))
                elif isinstance(message, str):
                    return message
                elif not self._has_left and await self._write_client(message, channel, send):
                    return RETURNED
                # An idle client would retain its last message.
                del message
        finally:
            if reader:
                reader.cancel()
        return None

    async def _read_client(self, channel: Channel) -> None:
        while not (message := await self._receive())["type"].endswith("disconnect"):
            if not await channel.send(message):
                return
            del message
        self._has_left = True
        await channel.send(message)
        channel.end()

    async def _write_client(self, message: Message, channel: Channel, send: Send) -> bool:
        """Returns whether the response is complete."""
        kind = message["type"]
        if kind == "http.response.start":
            self._has_trailers = bool(message.get("trailers"))
        self._has_responded = True
        try:
            await send(message)
        except (OSError, RuntimeError) as error:
            # Some web servers report a WebSocket that has just closed with the second kind.
            if not (isinstance(error, OSError) or kind in ("websocket.send", "websocket.close")):
                raise
            # The web server may still have messages of the client, and its close code.
            self._has_left = True
            asyncio.get_running_loop().call_later(LAST_MESSAGES_SECONDS, channel.end)
            return False
        if kind.endswith(".body"):
            return not (message.get("more_body") or self._has_trailers)
        return kind == "websocket.close" or (
            kind == "http.response.trailers" and not message.get("more_trailers")
        )


def _has_large_body(scope: Scope) -> bool:
    """Whether the application may respond before the client has sent its body."""
    headers = scope["headers"]
    if header(headers, b"expect") or header(headers, b"transfer-encoding"):
        return True
    if length := header(headers, b"content-length"):
        return not (length.isdigit() and len(length) < 10 and int(length) <= SMALL_BODY_BYTES)
    # HTTP/2 needs no header for a body.
    return not scope.get("http_version", "1").startswith("1") and scope.get("method") not in (
        None,
        "GET",
        "HEAD",
    )
