"""Sanic. Its workers get SIGINT, and then close all WebSockets at once."""

from typing import Any

from .._private import Environ
from .base import Abort, Found, Scene, WebServer, descriptors_of, loaded, workers
from .outlet import Outlet


class Sanic(WebServer):
    def hook(self, async_mode: str | None) -> None:
        kind = loaded("sanic.app", "Sanic")
        if kind is None or not hasattr(kind, "_server_event") or hasattr(kind, "_has_roomcast"):
            return
        server_event = kind._server_event

        async def on_event(app: Any, *args: Any, **kwargs: Any) -> None:
            if args[:2] == ("shutdown", "before"):
                for worker in workers.served(is_async=True):
                    await worker.release_clients()
            await server_event(app, *args, **kwargs)

        kind._has_roomcast = True
        kind._server_event = on_event

    def find(self, scene: Scene) -> Found | None:
        frame = scene.frame("sanic.server.runners", "_serve_http_1")
        return frame and Found(descriptors_of(lambda: [frame.f_locals["sock"]]))

    def client_address(self, environ: Environ) -> str | None:
        return str(environ["sanic.request"].ip)

    def local_address(self, environ: Environ) -> Any:
        return environ["sanic.request"].transport.get_extra_info("sockname")

    def outlet(self, websocket: Any) -> Outlet | None:
        return Outlet.of(websocket.environ["sanic.request"].transport)

    def abort(self, websocket: Any) -> Abort | None:
        abort: Abort = websocket.environ["sanic.request"].transport.abort
        return abort
