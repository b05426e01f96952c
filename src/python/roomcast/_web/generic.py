"""Any WSGI or ASGI server, as far as those standards and Engine.IO's drivers show it."""

import inspect
from types import FrameType
from typing import Any

from .._private import Environ
from .base import Abort, Found, Scene, WebServer, stack
from .outlet import Outlet


class Generic(WebServer):
    def find(self, scene: Scene) -> Found | None:
        return Found() if is_in_request() else None

    def client_address(self, environ: Environ) -> str | None:
        if scope := environ.get("asgi.scope"):
            return str((scope.get("client") or [""])[0])
        return str(environ["REMOTE_ADDR"])

    def local_address(self, environ: Environ) -> Any:
        return environ["asgi.scope"]["server"]

    def outlet(self, websocket: Any) -> Outlet | None:
        # simple-websocket
        return Outlet(websocket.ws.sock)

    def abort(self, websocket: Any) -> Abort | None:
        if getattr(websocket, "is_forwarded", False):
            abort: Abort = websocket.abort
            return abort
        return Outlet(websocket.ws.sock).abort


def is_in_request() -> bool:
    return any(map(is_request, stack(inspect.currentframe())))


def is_request(frame: FrameType) -> bool:
    """Whether this is the call of a WSGI or ASGI application."""
    parameters = frame.f_code.co_varnames[: frame.f_code.co_argcount]
    if "scope" in parameters and "receive" in parameters:
        scope = frame.f_locals.get("scope")
        return isinstance(scope, dict) and scope.get("type") in ("http", "websocket")
    return "environ" in parameters and "start_response" in parameters
