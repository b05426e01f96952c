"""The WSGI servers of gevent and eventlet, which `socketio.run` uses in those modes."""

from typing import Any

from .base import Abort, Found, Scene, WebServer, descriptors_of
from .outlet import Outlet


class Greenlets(WebServer):
    def find(self, scene: Scene) -> Found | None:
        if serving := scene.frame("gevent.baseserver", "serve_forever"):
            return Found(descriptors_of(lambda: [serving.f_locals["self"].socket]))
        if frame := scene.frame("eventlet.wsgi", "server"):
            return Found(descriptors_of(lambda: [frame.f_locals["sock"]]))
        return None

    def outlet(self, websocket: Any) -> Outlet | None:
        if hasattr(websocket, "socket"):
            # eventlet
            return Outlet(websocket.socket)
        # gevent-websocket
        return Outlet(websocket._sock.handler.socket)

    def abort(self, websocket: Any) -> Abort | None:
        outlet = self.outlet(websocket)
        return outlet.abort if outlet else None
