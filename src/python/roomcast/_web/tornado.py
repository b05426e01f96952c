"""Tornado. It has no graceful shutdown of its own."""

import asyncio
from typing import Any

from .._private import Environ
from .base import Abort, Found, Scene, WebServer, loaded
from .outlet import Outlet


class Tornado(WebServer):
    def find(self, scene: Scene) -> Found | None:
        kind = loaded("tornado.ioloop", "IOLoop")
        if not (kind and scene.internals and scene.internals.eio.async_mode == "tornado"):
            return None
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return None
        # By descriptor. The listeners among them are those of its HTTP servers.
        handlers = getattr(kind.current(instance=False), "handlers", None)
        return Found(list(handlers)) if handlers else None

    def client_address(self, environ: Environ) -> str | None:
        return str(environ["tornado.handler"].request.remote_ip)

    def local_address(self, environ: Environ) -> Any:
        return environ["tornado.handler"].request.connection.stream.socket.getsockname()

    def outlet(self, websocket: Any) -> Outlet | None:
        stream = websocket.tornado_handler.ws_connection.stream
        return Outlet(stream.socket, stream.writing)

    def abort(self, websocket: Any) -> Abort | None:
        abort: Abort = websocket.tornado_handler.ws_connection.stream.close
        return abort
