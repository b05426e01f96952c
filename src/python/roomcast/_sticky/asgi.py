"""ASGI's types, and what a request's scope and messages say about it."""

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from http.client import responses
from typing import Any

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Any, Any, Any], Awaitable[None]]

# A WebSocket's close code for a server that restarts.
RESTART = 1012


def header(headers: Iterable[tuple[bytes, bytes]], name: bytes) -> bytes:
    """The values of a header, or nothing."""
    return b";".join([value for key, value in headers if key.lower() == name])


def is_page_load(scope: Scope) -> bool:
    return scope.get("method") == "GET" and b"text/html" in header(scope["headers"], b"accept")


def is_socket_io(scope: Scope) -> bool:
    return b"EIO=" in scope["query_string"]


def is_event_source(scope: Scope) -> bool:
    """Its client reconnects. Any other event stream, such as a model's answer, has an end."""
    accepted = header(scope["headers"], b"accept")
    return scope.get("method") == "GET" and accepted.startswith(b"text/event-stream")


async def refuse(scope: Scope, send: Send, status: int) -> None:
    if scope["type"] == "websocket":
        return await send({"type": "websocket.close"})
    headers = [(b"content-type", b"text/plain"), (b"cache-control", b"no-store")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": responses[status].encode()})
