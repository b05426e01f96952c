"""Granian. Its sockets belong to its Rust half."""

import functools
from typing import Any

from .._patches.inspections import GRANIAN_WORKER
from .asgi import protocol_of
from .base import Abort, Found, Scene, WebServer


class Granian(WebServer):
    def find(self, scene: Scene) -> Found | None:
        return Found() if scene.call(GRANIAN_WORKER) else None

    def abort(self, websocket: Any) -> Abort | None:
        """It leaves the connection open if the application returns during a blocked write."""
        protocol = protocol_of(websocket, "granian.")
        # This runs without being awaited.
        return protocol and functools.partial(protocol.send, {"type": "websocket.close"})
