"""aiohttp. It binds its sockets after the application's startup."""

import asyncio
import contextlib
import weakref
from typing import Any

from .. import _native
from .._private import Environ
from . import supervisor
from .accept_queue import adopt
from .base import Abort, Found, Scene, WebServer, loaded
from .outlet import Outlet

# The event loop of each runner between its setup and its cleanup.
_runners: dict[Any, asyncio.AbstractEventLoop] = {}
# The low-level servers that have closed their ports.
_closing: "weakref.WeakSet[Any]" = weakref.WeakSet()


class Aiohttp(WebServer):
    def hook(self, async_mode: str | None) -> None:
        kind = loaded("aiohttp.web_runner", "BaseRunner")
        if async_mode != "aiohttp" or kind is None or hasattr(kind, "_has_roomcast"):
            return
        site_kind = loaded("aiohttp.web_runner", "BaseSite")
        setup, cleanup, stop = kind.setup, kind.cleanup, site_kind.stop

        async def on_setup(runner: Any) -> None:
            await setup(runner)
            _runners[runner] = asyncio.get_running_loop()

        async def on_cleanup(runner: Any) -> None:
            _runners.pop(runner, None)
            await _end_connections(runner)
            await cleanup(runner)

        async def on_stop(site: Any) -> None:
            # Another version may have other names.
            with contextlib.suppress(AttributeError):
                create_protocol, tls = site._runner.server, site._ssl_context
                await adopt(await supervisor.close_server(site._server, None), create_protocol, tls)
            await stop(site)

        kind._has_roomcast = True
        kind.setup, kind.cleanup, site_kind.stop = on_setup, on_cleanup, on_stop
        _close_after_responses()

    async def close_ports(self) -> None:
        for runner, loop in list(_runners.items()):
            if loop is asyncio.get_running_loop():
                await _end_connections(runner)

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


async def _end_connections(runner: Any) -> None:
    """Closes the ports, and reads the requests that are on their way."""
    for site in runner.sites:
        # Another manager may have stopped it meanwhile.
        with contextlib.suppress(RuntimeError):
            await site.stop()
    if runner.server and runner.server.connections:
        _closing.add(runner.server)
        await asyncio.sleep(_native.REQUEST_SECONDS)


def _close_after_responses() -> None:
    """A proxy sends no further request over a connection that has had `Connection: close`."""
    kind = loaded("aiohttp.web_response", "StreamResponse")
    prepare = kind.prepare

    async def on_prepare(response: Any, request: Any) -> Any:
        if _closing and getattr(request.protocol, "_manager", None) in _closing:
            response.force_close()
        return await prepare(response, request)

    kind.prepare = on_prepare
