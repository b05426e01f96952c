"""Any WSGI or ASGI server, as far as those standards and Engine.IO's drivers show it."""

import contextlib
import inspect
import socket
from typing import Any

from .._private import Environ
from .base import Found, Scene, WebServer, stack


class Generic(WebServer):
    def find(self, scene: Scene) -> Found | None:
        return None if callers_in_request() is None else Found()

    def client_address(self, environ: Environ) -> str | None:
        if scope := environ.get("asgi.scope"):
            return str((scope.get("client") or [""])[0])
        return str(environ["REMOTE_ADDR"])

    def local_address(self, environ: Environ) -> Any:
        return environ["asgi.scope"]["server"]

    def abort(self, websocket: Any) -> None:
        with contextlib.suppress(AttributeError):
            # simple-websocket
            websocket.ws.sock.shutdown(socket.SHUT_RDWR)
        # The WebSocket of a forwarded request.
        websocket.abort()


def callers_in_request() -> list[str] | None:
    """The functions between the caller and a WSGI or ASGI application. `None` outside of one."""
    callers: list[str] = []
    for frame in stack(inspect.currentframe()):
        code = frame.f_code
        parameters = code.co_varnames[: code.co_argcount]
        if "environ" in parameters and "start_response" in parameters:
            return callers
        if "scope" in parameters and "receive" in parameters:
            scope = frame.f_locals.get("scope")
            if isinstance(scope, dict) and scope.get("type") in ("http", "websocket"):
                return callers
        callers.append(code.co_name)
    return None
