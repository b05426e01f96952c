"""Sends all requests of a browser to one process, its holder. `docs/design/forwarding.md` has the
design.
"""

import asyncio
import contextlib
import contextvars
import time
from typing import Any

import socketio

from .._errors import Error
from .._lifecycle.core import Core
from .._lifecycle.running import Server
from .._lifecycle.shutdown_times import STEP_SECONDS
from .._managers import AsyncManager
from . import cookie
from .asgi import Application, Message, Receive, Scope, Send, is_page_load, refuse
from .forwarder import Forwarder, Outcome
from .holder import Holder

HERE = 0
# How many holders a request tries, if they decline it.
ATTEMPTS = 4
# How long a request waits for a new container to reach its cluster.
CLUSTER_SECONDS = 20


def sticky(app: Application, sio: Any) -> Application:
    """Wraps an ASGI application, so that one process gets all requests of a browser.

    This is for applications that keep a page's state in their process, such as those of NiceGUI
    and Chainlit. A cookie names the process. See `docs/sticky.md`.

    Args:
        app: The outermost ASGI application, with all its middleware.
        sio: Its `socketio.AsyncServer`. If that has the default manager, it gets an `AsyncManager`.

    Returns:
        The ASGI application for the web server.

    Raises:
        TypeError: If `app` is not callable, or `sio` is no server for ASGI, or has a manager of
            another kind, such as that for Redis.

    Example:
        ```python
        app = roomcast.sticky(app, sio)
        ```
    """
    if not (callable(app) and isinstance(sio, socketio.AsyncServer) and sio.async_mode == "asgi"):
        raise TypeError(
            'expected an ASGI application, and its socketio.AsyncServer with async_mode="asgi": '
            "write `app = roomcast.sticky(app, sio)`"
        )
    if type(sio.manager) is socketio.AsyncManager:
        sio.manager = AsyncManager()
        sio.manager.set_server(sio)
    if not isinstance(sio.manager, AsyncManager) or sio.manager._core.options.write_only:
        raise TypeError(
            "sticky needs a server with the default manager, or with a roomcast.AsyncManager "
            f"without write_only, not {type(sio.manager).__name__}"
        )
    return Sticky(app, sio.manager._core)


class Sticky:
    def __init__(self, app: Application, core: Core) -> None:
        # NiceGUI finds its web server through attributes of this name.
        self.app = app
        self._core = core
        self._holder = Holder(app, contextvars.copy_context())
        # The server of the last request, which has met its cluster.
        self._server: Server | None = None
        self._is_starting = False
        core.on_tick = self._offer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self._run_lifespan(scope, receive, send)
        value = cookie.read(scope)
        if not (value or is_page_load(scope)):
            return await self.app(scope, receive, send)
        server = self._server
        if server is None or server.is_draining or server.is_closed:
            server = await self._join(scope)
            if server and not await self._has_met_cluster(server):
                return await refuse(scope, send, 503)
            self._server = server
        if server:
            return await self._route(server, value, scope, receive, send)
        await self.app(scope, receive, send)

    async def _route(
        self, server: Server, value: str, scope: Scope, receive: Receive, send: Send
    ) -> None:
        native, serving = server.node.native, server.serving
        forwarder: Forwarder | None = None
        declined: list[int] = []
        for _ in range(ATTEMPTS):
            holder, reply = native.find_browser(value), send
            if holder == HERE and not serving.takes(scope["query_string"]):
                declined.append(HERE)
            if holder is None or holder in declined:
                holder, new = native.place_browser(value, declined)
                reply = cookie.setting(send, new, scope) if new else send
            if holder == HERE:
                return await self.app(scope, forwarder.receive if forwarder else receive, reply)
            forwarder = forwarder or Forwarder(server, scope, receive)
            outcome = await forwarder.attempt(holder, reply)
            if outcome is Outcome.ENDED:
                return
            if outcome is Outcome.DECLINED:
                declined.append(holder)
        await refuse(scope, send, 502)

    async def _join(self, scope: Scope) -> Server | None:
        """`None` if the manager has stopped, and this process is on its own."""
        internals = self._core.internals
        assert internals
        server = await self._core.serve(internals, {"asgi.scope": scope})
        if server is None or server.is_draining:
            return None
        server.node.runtime.enter(is_serving=True)
        self._offer(server)
        return server

    async def _has_met_cluster(self, server: Server) -> bool:
        """Until then, the cookies of all other servers would seem bad."""
        deadline = time.monotonic() + CLUSTER_SECONDS
        while server.node.native.awaits_cluster() and time.monotonic() < deadline:
            await asyncio.sleep(STEP_SECONDS)
        return await server.serving.has_met_cluster()

    def _offer(self, server: Server) -> None:
        server.serving.forwarding.on_visit = lambda channel: self._holder.accept(server, channel)
        is_ready = not (self._is_starting or self._core.lifecycle.lacks_address)
        if is_ready and server.serving.takes(b""):
            with contextlib.suppress(Error):  # it is draining
                server.node.native.offer_to_browsers()

    async def _run_lifespan(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def watch(message: Message) -> None:
            self._is_starting = False
            await send(message)

        self._holder.state = scope.get("state")
        self._is_starting = True
        try:
            await self.app(scope, receive, watch)
        finally:
            self._is_starting = False
