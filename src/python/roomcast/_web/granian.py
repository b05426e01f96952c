"""Granian. Its sockets belong to its Rust half."""

from typing import Any

from .base import Found, Scene, WebServer

WORKERS = ("_spawn_asgi_worker", "_spawn_asgi_lifespan_worker", "_spawn_wsgi_worker")


class Granian(WebServer):
    def find(self, scene: Scene) -> Found | None:
        return Found() if scene.frame("granian.server.mp", *WORKERS) else None

    def abort(self, websocket: Any) -> None:
        """It leaves the connection open if the application returns during a blocked write."""
        send = websocket.asgi_send
        if type(send.__self__).__module__ == "granian._granian":
            # This runs without being awaited.
            send({"type": "websocket.close"})
