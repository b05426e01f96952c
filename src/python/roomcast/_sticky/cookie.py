"""Reads and sets the cookie that names a browser's holder. Only the engine reads its value."""

import re

from .asgi import Message, Scope, Send, header

# It has to outlast the application's own session cookie. A browser that changed its process
# would later return to outdated state, such as that from before a logout.
MAX_AGE_SECONDS = 365 * 86400
_VALUES = re.compile(rb"(?:^|;)\s*roomcast=([^;]*)")
_HEADS = {"http.response.start", "websocket.accept", "websocket.http.response.start"}
# The ends of the names of headers that let a proxy or a CDN store a response.
_CACHING = (b"cache-control", b"surrogate-control", b"x-accel-expires")


def read(scope: Scope) -> str:
    """Empty if the request has no such cookie."""
    return b"".join(_VALUES.findall(header(scope["headers"], b"cookie"))).decode("latin-1")


def setting(send: Send, value: str, scope: Scope) -> Send:
    """Makes a response set the cookie."""
    text = f"roomcast={value}; Path=/; Max-Age={MAX_AGE_SECONDS}; HttpOnly; SameSite=Lax"
    scheme = header(scope["headers"], b"x-forwarded-proto") or scope.get("scheme", "").encode()
    if scheme.startswith((b"https", b"wss")):
        text += "; Secure"

    async def send_with_cookie(message: Message) -> None:
        if message["type"] in _HEADS:
            kept = [
                it for it in message.get("headers") or () if not it[0].lower().endswith(_CACHING)
            ]
            own = [(b"cache-control", b"private, no-store"), (b"set-cookie", text.encode())]
            message = {**message, "headers": kept + own}
        await send(message)

    return send_with_cookie
