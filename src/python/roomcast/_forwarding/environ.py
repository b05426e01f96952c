"""Converts between an environ and the request that one server forwards to another."""

import contextlib
from urllib.parse import quote

from .. import _messages
from .._private import Environ

# A Node.js server adds this header for an owner in Node.js.
STATE_HEADER = "roomcast-request"
# Web servers repeat the query in these entries.
URIS = ("RAW_URI", "REQUEST_URI")


def environ_of(request: _messages.HttpRequest, body_bytes: int, handshake: Environ) -> Environ:
    """The session's handshake supplies what HTTP does not carry, such as the scheme.

    So a `cors_allowed_origins` function gets the request's own method, query and headers, except a
    WebSocket's key and extensions. The handshake's entries are missing once the session has ended.
    """
    environ = {name: value for name, value in handshake.items() if not is_header(name)}
    for name, value in request["headers"]:
        if name in (STATE_HEADER, "content-length"):
            continue
        key = "CONTENT_TYPE" if name == "content-type" else "HTTP_" + name.upper().replace("-", "_")
        environ[key] = f"{environ[key]},{value}" if key in environ else value
    environ.update(REQUEST_METHOD=request["method"], QUERY_STRING=request["query"])
    if request["method"] == "POST" or body_bytes:
        environ["CONTENT_LENGTH"] = str(body_bytes)
    for name in environ.keys() & URIS:
        environ[name] = f"{environ[name].partition('?')[0]}?{request['query']}"
    environ.setdefault("REMOTE_ADDR", request["client"])
    if not handshake:
        # The session has ended, so Engine.IO refuses the request in any case. But it checks the
        # origin first, which must not fail for lack of the scheme.
        is_secure = environ.get("HTTP_ORIGIN", "").startswith("https:")
        environ["wsgi.url_scheme"] = "https" if is_secure else "http"
    return environ


def uri_of(environ: Environ) -> str:
    """Proxies and middleware set the prefix and the path in any form, or leave them out. The
    engine accepts only an absolute path, and refuses a fragment that is left in the query.
    """

    def quoted(name: str, safe: str) -> str:
        text: str = environ.get(name) or ""
        if not environ.get("wsgi.async"):
            # WSGI has one character for each byte, unless middleware has decoded them.
            with contextlib.suppress(UnicodeEncodeError):
                return quote(text, safe, "latin-1")
        return quote(text, safe, errors="replace")

    parts = [quoted("SCRIPT_NAME", "/").rstrip("/"), quoted("PATH_INFO", "/")]
    path = "".join("/" + part.removeprefix("/") for part in parts if part)
    return f"{path or '/'}?{quoted('QUERY_STRING', '%&=+#')}"


def is_header(key: str) -> bool:
    return key.startswith("HTTP_") or key == "CONTENT_TYPE"
