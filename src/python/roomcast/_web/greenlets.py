"""The WSGI servers of gevent and eventlet, which `socketio.run` uses in those modes."""

import socket
from collections.abc import Callable
from typing import Any

from .._patches import patch_object
from .._patches.inspections import EVENTLET_SERVE, GEVENT_SERVE
from .._private import Environ, Function
from .accept_queue import close_port, serve_each
from .base import Abort, Found, Scene, WebServer, descriptors_of, loaded
from .last_requests import finish_requests
from .outlet import Outlet
from .wsgi_requests import WsgiRequests


class Greenlets(WebServer):
    closes_with_asyncio = False

    async def close_ports(self, deadline: float) -> None:
        """Leaves the main greenlet blocked, because the process ends when it returns."""
        scene = Scene(None)
        serving = scene.call(GEVENT_SERVE)
        main = serving or scene.call(EVENTLET_SERVE)
        if main is None:
            return
        with (GEVENT_SERVE if serving else EVENTLET_SERVE).reading():
            if serving:
                _close_gevent(main["self"])
            else:
                _close_eventlet(main["serv"], main["sock"])

        async def sleep(seconds: float) -> None:
            loaded("gevent" if serving else "eventlet", "sleep")(max(seconds, 0))

        await finish_requests(WsgiRequests().is_busy, deadline, sleep)

    def find(self, scene: Scene) -> Found | None:
        if serving := scene.call(GEVENT_SERVE):
            return Found(descriptors_of(lambda: [serving["self"].socket]))
        if main := scene.call(EVENTLET_SERVE):
            return Found(descriptors_of(lambda: [main["sock"]]))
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


def _close_gevent(server: Any) -> None:
    # The main greenlet may run a server for another protocol.
    if not hasattr(server, "application"):
        return

    def close_after_response(
        application: Function, environ: Environ, start_response: Callable[..., object]
    ) -> object:
        def start(status: str, headers: list[Any], *args: Any, **kwargs: Any) -> object:
            # A proxy sends no further request over a connection that has had this header.
            return start_response(status, [*headers, ("Connection", "close")], *args, **kwargs)

        return application(environ, start)

    def serve(connection: socket.socket, peer: Any) -> None:
        server.do_handle(loaded("gevent.socket", "socket")(fileno=connection.detach()), peer)

    patch_object(
        "gevent.pywsgi.WSGIServer",
        server,
        application=close_after_response,
        # A pool calls this whenever it has room.
        start_accepting=lambda _: None,
    )
    server.stop_accepting()
    serve_each(close_port([server.socket], server.socket.close), serve)


def _close_eventlet(server: Any, listener: Any) -> None:
    def serve(connection: socket.socket, peer: Any) -> None:
        if tls := getattr(listener, "context", None):
            connection = type(listener)(
                connection, server_side=True, do_handshake_on_connect=False, _context=tls
            )
        connection.settimeout(server.socket_timeout)
        loaded("eventlet", "spawn_n")(server.process_request, [peer, connection, "idle"])

    server.keepalive = False
    hub = loaded("eventlet.hubs", "get_hub")()
    # While its pool is full, eventlet does not wait in `accept`, and the port stays open.
    if accepting := hub.listeners[hub.READ].get(listener.fileno()):
        hub.remove(accepting)
        accepting.defang()
        serve_each(close_port([listener], listener.close), serve)
