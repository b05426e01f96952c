"""aiohttp. It binds its sockets after the application's startup."""

from typing import Any

from .._private import Environ
from .base import Abort, Found, Scene, WebServer
from .outlet import Outlet


class Aiohttp(WebServer):
    def find(self, scene: Scene) -> Found | None:
        # A runner freezes the application before it serves it.
        app = scene.internals.web_app if scene.internals else None
        return Found() if getattr(app, "frozen", None) is True else None

    def client_address(self, environ: Environ) -> str | None:
        return str(environ["aiohttp.request"].remote)

    def local_address(self, environ: Environ) -> Any:
        return environ["aiohttp.request"].transport.get_extra_info("sockname")

    def outlet(self, websocket: Any) -> Outlet | None:
        return Outlet.of(websocket.environ["aiohttp.request"].transport)

    def abort(self, websocket: Any) -> Abort | None:
        abort: Abort = websocket.environ["aiohttp.request"].transport.abort
        return abort
