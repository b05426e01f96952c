"""Tornado. It has no graceful shutdown of its own."""

import asyncio
import contextlib
import weakref
from typing import Any

from .. import _native
from .._private import Environ
from .accept_queue import close_port
from .base import Abort, Found, Scene, WebServer, loaded
from .outlet import Outlet

# The `IOLoop` of each HTTP server.
_servers: "weakref.WeakKeyDictionary[Any, Any]" = weakref.WeakKeyDictionary()


class Tornado(WebServer):
    def hook(self, async_mode: str | None) -> None:
        kind = loaded("tornado.httpserver", "HTTPServer")
        if async_mode != "tornado" or kind is None or hasattr(kind, "_has_roomcast"):
            return
        add_sockets, stop, close_all = kind.add_sockets, kind.stop, kind.close_all_connections

        def on_sockets(server: Any, sockets: Any) -> None:
            add_sockets(server, sockets)
            _servers[server] = _current_loop()

        def on_stop(server: Any) -> None:
            # Another version may have other names.
            serve = getattr(server, "_handle_connection", None)
            listeners = list(getattr(server, "_sockets", {}).values()) if serve else []
            for connection in close_port(listeners, lambda: stop(server)):
                try:
                    server._handle_connection(connection, connection.getpeername())
                except OSError:
                    connection.close()  # its client has left

        async def on_close_all(server: Any) -> None:
            with contextlib.suppress(AttributeError):
                await _read_last_requests(server)
            await close_all(server)

        kind._has_roomcast = True
        kind.add_sockets, kind.stop, kind.close_all_connections = on_sockets, on_stop, on_close_all

    async def close_ports(self) -> None:
        own = [server for server, loop in list(_servers.items()) if loop is _current_loop()]
        for server in own:
            server.stop()
        await asyncio.gather(*map(_read_last_requests, own))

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


def _current_loop() -> Any:
    return loaded("tornado.ioloop", "IOLoop").current(instance=False)


async def _read_last_requests(server: Any) -> None:
    """A proxy sends no further request over a connection that has had `Connection: close`."""
    if not server._connections:
        return
    settings = server.conn_params
    # Of two calls at once, the first one restores the setting.
    was_off, settings.no_keep_alive = settings.no_keep_alive, True
    try:
        await asyncio.sleep(_native.REQUEST_SECONDS)
    finally:
        if not was_off:
            settings.no_keep_alive = False
