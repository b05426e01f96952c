"""Tornado. It has no graceful shutdown of its own."""

import asyncio
import contextlib
import math
import signal
import weakref
from typing import Any

from .._patches import patch
from .._private import Environ, Function
from .accept_queue import close_port, serve_each
from .base import Abort, Found, Scene, WebServer, loaded, workers
from .last_requests import finish_requests
from .outlet import Outlet

# The `IOLoop` of each HTTP server.
_servers: "weakref.WeakKeyDictionary[Any, Any]" = weakref.WeakKeyDictionary()
# The HTTP server of each task that runs a request handler.
_handlers: "weakref.WeakKeyDictionary[asyncio.Task[Any], Any]" = weakref.WeakKeyDictionary()


class Tornado(WebServer):
    def hook(self, async_mode: str | None) -> None:
        if async_mode != "tornado":
            return

        # Tornado calls it as soon as a connection waits for its next request.
        def on_request(
            start_request: Function, server: Any, server_conn: Any, request_conn: Any
        ) -> Any:
            with contextlib.suppress(AttributeError):
                server_conn._roomcast_request = request_conn
                request_conn._roomcast_server = server
            return start_request(server, server_conn, request_conn)

        def on_sockets(add_sockets: Function, server: Any, sockets: Any) -> None:
            add_sockets(server, sockets)
            _servers[server] = _current_loop()

        def on_stop(stop: Function, server: Any) -> None:
            # Another version may have other names.
            serve: Any = getattr(server, "_handle_connection", None)
            listeners = list(getattr(server, "_sockets", {}).values()) if serve else []
            serve_each(close_port(listeners, lambda: stop(server)), serve)

        async def on_close_all(close_all: Function, server: Any) -> None:
            # Tornado's test cases call this too, and rely on it to abort requests.
            waits = callable(signal.getsignal(signal.SIGTERM))
            if waits:
                await workers.release_clients_of_closed_ports()
            with contextlib.suppress(AttributeError):
                await _end_connections(server, math.inf, waits=waits)
            await close_all(server)

        if patch(
            "tornado.httpserver.HTTPServer",
            add_sockets=on_sockets,
            start_request=on_request,
            stop=on_stop,
            close_all_connections=on_close_all,
        ):
            _track_handlers()

    async def close_ports(self, deadline: float) -> None:
        own = [server for server, loop in list(_servers.items()) if loop is _current_loop()]
        for server in own:
            server.stop()
        await asyncio.gather(*(_end_connections(server, deadline) for server in own))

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
        handler = environ["tornado.handler"]
        # A WebSocket has taken the stream from its request.
        connection = getattr(handler, "ws_connection", None) or handler.request.connection
        return connection.stream.socket.getsockname()

    def outlet(self, websocket: Any) -> Outlet | None:
        stream = websocket.tornado_handler.ws_connection.stream
        return Outlet(stream.socket, stream.writing)

    def abort(self, websocket: Any) -> Abort | None:
        abort: Abort = websocket.tornado_handler.ws_connection.stream.close
        return abort


def _track_handlers() -> None:
    """A handler runs on after its response, and after its client has left."""

    async def on_execute(execute: Function, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
        task = asyncio.current_task()
        if task is None or isinstance(handler, loaded("tornado.websocket", "WebSocketHandler")):
            return await execute(handler, *args, **kwargs)
        _handlers[task] = getattr(handler.request.connection, "_roomcast_server", None)
        try:
            return await execute(handler, *args, **kwargs)
        finally:
            _handlers.pop(task, None)

    if loaded("tornado.websocket", "WebSocketHandler"):
        patch("tornado.web.RequestHandler", _execute=on_execute)


def _current_loop() -> Any:
    return loaded("tornado.ioloop", "IOLoop").current(instance=False)


async def _end_connections(server: Any, deadline: float, *, waits: bool = True) -> None:
    """A proxy sends no further request over a connection that has had `Connection: close`."""

    def is_busy() -> bool:
        return waits and (any(map(_is_busy, server._connections)) or _has_handlers(server))

    if not server._connections and not is_busy():
        return
    settings = server.conn_params
    # Of two calls at once, the first one restores the setting.
    was_off, settings.no_keep_alive = settings.no_keep_alive, True
    try:
        await finish_requests(is_busy, deadline)
    finally:
        if not was_off:
            settings.no_keep_alive = False


def _has_handlers(server: Any) -> bool:
    """A handler that ends the server does not wait for itself."""
    # Unlike an iteration, this is safe while the servers of other threads add tasks.
    tasks = filter(None, (reference() for reference in _handlers.keyrefs()))
    return any(_handlers.get(it) is server and it is not asyncio.current_task() for it in tasks)


def _is_busy(connection: Any) -> bool:
    """Whether a request has begun whose response the system has not taken yet."""
    request = getattr(connection, "_roomcast_request", None)
    return bool(request and request._request_start_line and not request._finish_future.done())
