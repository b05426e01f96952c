"""aiohttp. It binds its sockets after the application's startup."""

import asyncio
import contextlib
import weakref
from typing import Any

from .._patches import patch
from .._private import Environ, Function
from . import supervisor
from .accept_queue import adopt
from .base import Abort, Found, Scene, WebServer, loaded, workers
from .last_requests import finish_requests
from .outlet import Outlet

# The event loop of each runner between its setup and its cleanup.
_runners: dict[Any, asyncio.AbstractEventLoop] = {}
# The low-level servers that have closed their ports.
_closing: "weakref.WeakSet[Any]" = weakref.WeakSet()
# Those whose application has run its `on_shutdown` early.
_notified: "weakref.WeakSet[Any]" = weakref.WeakSet()


class Aiohttp(WebServer):
    def hook(self, async_mode: str | None) -> None:
        if async_mode != "aiohttp":
            return
        app_kind = loaded("aiohttp.web_runner", "AppRunner")
        notify: Any = getattr(app_kind, "shutdown", None)

        async def on_shutdown(shutdown: Function, runner: Any) -> None:
            if runner.server not in _notified:
                await shutdown(runner)

        async def on_setup(setup: Function, runner: Any) -> None:
            await setup(runner)
            _runners[runner] = asyncio.get_running_loop()

        async def on_cleanup(cleanup: Function, runner: Any) -> None:
            _runners.pop(runner, None)
            await _stop_sites(runner)
            # Before aiohttp 3.9, each site has called `shutdown`.
            has_app = notify and isinstance(runner, app_kind)
            is_due = has_app and hasattr(runner.server, "pre_shutdown")
            if is_due and any(it.has_clients() for it in workers.served(is_async=True)):
                # The application may have a last message for them.
                await notify(runner)
                _notified.add(runner.server)
            await workers.release_clients_of_closed_ports()
            if _connections_of(runner):
                # Requests may be on their way. aiohttp itself waits for those that have begun, but
                # stops reading their bodies.
                await finish_requests(lambda: any(map(_is_uploading, _connections_of(runner))))
            await cleanup(runner)

        async def on_stop(stop: Function, site: Any) -> None:
            # Another version may have other names.
            with contextlib.suppress(AttributeError):
                create_protocol, tls = site._runner.server, site._ssl_context
                await adopt(await supervisor.close_server(site._server, None), create_protocol, tls)
            await stop(site)

        if patch("aiohttp.web_runner.BaseRunner", setup=on_setup, cleanup=on_cleanup):
            patch("aiohttp.web_runner.BaseSite", stop=on_stop)
            patch("aiohttp.web_runner.AppRunner", shutdown=on_shutdown)
            patch("aiohttp.web_response.StreamResponse", prepare=_close_after_response)

    async def close_ports(self, deadline: float) -> None:
        own = [it for it, loop in list(_runners.items()) if loop is asyncio.get_running_loop()]
        for runner in own:
            await _stop_sites(runner)
        if _connections_of(*own):
            await finish_requests(lambda: any(map(_is_busy, _connections_of(*own))), deadline)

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


async def _stop_sites(runner: Any) -> None:
    for site in runner.sites:
        # Another manager may have stopped it meanwhile.
        with contextlib.suppress(RuntimeError):
            await site.stop()
    if _connections_of(runner):
        _closing.add(runner.server)


def _connections_of(*runners: Any) -> list[Any]:
    return [it for runner in runners if runner.server for it in runner.server.connections]


def _is_busy(connection: Any) -> bool:
    if connection._payload_parser is not None:
        return False  # a WebSocket
    is_writing = connection.transport and connection.transport.get_write_buffer_size() > 0
    # This future waits for the next request.
    return bool(is_writing or connection._waiter is None or connection._waiter.done())


def _is_uploading(connection: Any) -> bool:
    request = getattr(connection, "_current_request", None)
    return request is not None and not request.content.is_eof()


async def _close_after_response(prepare: Function, response: Any, request: Any) -> Any:
    """A proxy sends no further request over a connection that has had `Connection: close`."""
    if _closing and getattr(request.protocol, "_manager", None) in _closing:
        response.force_close()
    return await prepare(response, request)
