"""Sanic. Its workers get SIGINT, and then close all WebSockets at once."""

import asyncio
import contextlib
import functools
import os
import signal
import sys
from collections.abc import Awaitable
from typing import Any

from .. import _native
from .._errors import logger
from .._patches import patch, patch_object, sanic_manager
from .._patches.frames import Call
from .._patches.inspections import SANIC_CONNECTION, SANIC_SERVE
from .._private import Environ, Function
from . import supervisor
from .accept_queue import adopt
from .base import Abort, Found, Scene, WebServer, awaited_calls, descriptors_of, workers
from .last_requests import finish_requests
from .outlet import Outlet

# The states of a worker that its manager has told to end, or that has ended.
ENDED = ("TERMINATED", "JOINED", "COMPLETED", "FAILED")
# An event loop on Windows has no signal handlers.
SIGNALS = () if sys.platform == "win32" else (signal.SIGINT, signal.SIGTERM)
# How long `after_server_start` may run on after a signal. Some listeners never return.
LISTENER_SECONDS = 2


class Sanic(WebServer):
    def hook(self, async_mode: str | None) -> None:
        async def on_event(server_event: Function, app: Any, *args: Any, **kwargs: Any) -> None:
            # The events of further servers name their loop.
            main = None if kwargs else Scene(None).call(SANIC_SERVE)
            is_supervised = bool(main and main.get("sock")) and hasattr(app, "multiplexer")
            is_ending = args[:2] == ("shutdown", "before")
            if main and is_supervised and args[:2] == ("init", "after"):
                supervisor.enlist(getattr(main.get("http_server"), "sockets", ()))
                if main.get("register_sys_signals"):
                    return await _delay_signals(app, server_event(app, *args, **kwargs))
            if is_supervised and is_ending:
                _ignore_signals()
            for worker in workers.served(is_async=True) if is_ending else ():
                await worker.shutdown.release_clients()
            await server_event(app, *args, **kwargs)
            if main and is_ending:
                verdict = functools.partial(_is_manager_ending, app) if is_supervised else None
                with SANIC_SERVE.reading():
                    await _end_connections(main, verdict)

        patch("sanic.app.Sanic", _server_event=on_event, set_serving=_set_serving)
        sanic_manager.hook()

    async def close_ports(self, deadline: float) -> None:
        """For `create_server`, which handles no signals. The port stays open."""
        if _is_busy():
            await finish_requests(_is_busy, deadline)

    def find(self, scene: Scene) -> Found | None:
        main = scene.call(SANIC_SERVE)
        return Found(descriptors_of(lambda: [main["sock"]])) if main else None

    def client_address(self, environ: Environ) -> str | None:
        return str(environ["sanic.request"].ip)

    def local_address(self, environ: Environ) -> Any:
        return environ["sanic.request"].transport.get_extra_info("sockname")

    def outlet(self, websocket: Any) -> Outlet | None:
        return Outlet.of(websocket.environ["sanic.request"].transport)

    def abort(self, websocket: Any) -> Abort | None:
        abort: Abort = websocket.environ["sanic.request"].transport.abort
        return abort


async def _delay_signals(app: Any, listeners: Awaitable[None]) -> None:
    """During `after_server_start`, a stop is lost, or drops the connections without a shutdown."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task
    has_started = is_signalled = False

    def on_signal() -> None:
        nonlocal is_signalled
        if is_signalled:
            return
        is_signalled = True
        if has_started:
            app.stop(terminate=False)
        else:
            loop.call_later(LISTENER_SECONDS, task.cancel)

    def on_started() -> None:
        nonlocal has_started
        has_started = True
        if is_signalled:
            app.stop(terminate=False)

    for number in SIGNALS:
        loop.add_signal_handler(number, on_signal)
        # uvloop misses a signal between two of its runs.
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(on_signal))
        signal.siginterrupt(number, False)
    # The loop stops in the iteration that reports the end of this task, and then starts again.
    task.add_done_callback(lambda _: loop.call_soon(on_started))
    try:
        await listeners
    except asyncio.CancelledError:
        if not is_signalled:
            raise
        logger.warning("cancelled an after_server_start listener, because this worker ends")


def _set_serving(set_serving: Function, app: Any, *args: Any, **kwargs: Any) -> None:
    # A signal to all processes also ends the one that keeps the states.
    with contextlib.suppress(EOFError, ConnectionError):
        set_serving(app, *args, **kwargs)


def _is_busy() -> bool:
    """Whether a connection of this event loop has a request or an unsent response."""
    for connection in filter(None, (it.get("self") for it in awaited_calls(SANIC_CONNECTION))):
        if getattr(connection, "websocket", None) or not (connection.http and connection.transport):
            continue
        if connection.http.stage.name != "IDLE" or connection.transport.get_write_buffer_size():
            return True
    return False


def _ignore_signals() -> None:
    """Both systemd and the manager may signal a worker. A second signal would abort requests."""
    for number in SIGNALS:
        asyncio.get_running_loop().remove_signal_handler(number)
        signal.signal(number, lambda *_: None)


def _is_manager_ending(app: Any) -> bool | None:
    """It marks a worker before it ends or restarts it."""
    try:
        servers = [it for it in app.multiplexer.workers.values() if it.get("server")]
    except (EOFError, ConnectionError):
        # A signal to all processes has ended the one that keeps the states.
        return True
    if all(it["state"] in ENDED for it in servers):
        return True
    is_unmarked = any(it["pid"] == os.getpid() and it["state"] == "ACKED" for it in servers)
    return None if is_unmarked else False


async def _end_connections(main: Call, verdict: supervisor.Verdict | None) -> None:
    """Closes the port, and reads the requests that are on their way."""
    create_protocol, tls, connections = (main[it] for it in ("server", "ssl", "connections"))
    await adopt(await supervisor.close_server(main["http_server"], verdict), create_protocol, tls)
    for connection in connections:
        _close_after_response(connection)
    if connections:
        await asyncio.sleep(_native.REQUEST_SECONDS)


def _close_after_response(connection: Any) -> None:
    """A proxy sends no further request over a connection that has had `Connection: close`."""

    def on_request(handle: Function, request: Any) -> Any:
        request.stream.keep_alive = False
        return handle(request)

    patch_object(
        "sanic.server.protocols.http_protocol.HttpProtocol", connection, request_handler=on_request
    )
    # It is true while it handles a request.
    if connection.http:
        connection.http.keep_alive = False
