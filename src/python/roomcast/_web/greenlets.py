"""The WSGI servers of gevent and eventlet, which `socketio.run` uses in those modes."""

import socket
from typing import Any

from .base import Found, Scene, WebServer, descriptors_of


class Greenlets(WebServer):
    def find(self, scene: Scene) -> Found | None:
        if serving := scene.frame("gevent.baseserver", "serve_forever"):
            return Found(descriptors_of(lambda: [serving.f_locals["self"].socket]))
        if frame := scene.frame("eventlet.wsgi", "server"):
            return Found(descriptors_of(lambda: [frame.f_locals["sock"]]))
        return None

    def abort(self, websocket: Any) -> None:
        # gevent-websocket
        websocket._sock.handler.socket.shutdown(socket.SHUT_RDWR)
