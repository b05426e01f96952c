"""The Python side of replay: a client's resume request, its verdict, and the files of the browser
client.
"""

import dataclasses
import datetime
import hashlib
import json
from typing import Any, Literal, TypeAlias

from . import client
from ._private import Environ, Headers

VerdictReason: TypeAlias = Literal[client.IncompleteReason, "pending"]
"""Why a `Verdict` is false: an `IncompleteReason`, or `pending`. Later versions may add reasons.

`pending` means that a server has not responded for 3 s, or that the client is not connected to this
worker. A client that is still connected here gets the final verdict later.
"""

_FILES = {"client.mjs": client.MODULE.encode(), "client.global.js": client.SCRIPT.encode()}


@dataclasses.dataclass(frozen=True)
class Verdict:
    """The result of `rejoin`. It is true if the replay is complete, or if replay is not in use.

    Example:
        ```python
        verdict = await manager.rejoin(sid, "lobby")
        if not verdict:
            print("messages are missing:", verdict.reason)
        ```
    """

    reason: VerdictReason | None = None
    """Why the replay is incomplete, or `None` if it is complete."""

    def __bool__(self) -> bool:
        return self.reason is None


def split_auth(auth: Any) -> tuple[Any, str | None]:
    """Separates the field that `keepUp` adds from the application's `auth`, because a connect
    handler need not take that argument.
    """
    if not isinstance(auth, dict) or "roomcast" not in auth:
        return auth, None
    own = {name: value for name, value in auth.items() if name != "roomcast"}
    try:
        return own or None, json.dumps(auth["roomcast"])
    except (TypeError, ValueError, RecursionError):
        return own or None, "null"


def unix_ms(since: object) -> int | None:
    if since is None:
        return None
    seconds = since.timestamp() if isinstance(since, datetime.datetime) else since
    # A later time is probably in milliseconds.
    if isinstance(seconds, int | float) and 0 <= seconds < 1e11:
        return int(seconds * 1000)
    raise ValueError(
        f"invalid argument since: expected a datetime or a Unix time in seconds, not {since!r}"
    )


def client_file(environ: Environ) -> tuple[str, Headers, bytes] | None:
    """The response to a request for the browser client."""
    body = _FILES.get(environ.get("PATH_INFO", "").rpartition("/roomcast/")[2])
    if body is None or environ["REQUEST_METHOD"] != "GET":
        return None
    etag = f'"{hashlib.sha256(body).hexdigest()[:16]}"'
    headers = [("ETag", etag), ("Cache-Control", "no-cache"), ("Access-Control-Allow-Origin", "*")]
    if etag in environ.get("HTTP_IF_NONE_MATCH", ""):
        return "304 Not Modified", headers, b""
    return "200 OK", [*headers, ("Content-Type", client.CONTENT_TYPE)], body
