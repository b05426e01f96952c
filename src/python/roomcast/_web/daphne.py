"""Daphne, which has one process for each socket. In its shutdown, it cancels all requests."""

import asyncio
import contextlib
import contextvars
import functools
from typing import Any

from .._patches import patch
from .._patches.inspections import DAPHNE_RUN
from .._private import Function
from .accept_queue import close_port
from .base import Found, Scene, WebServer, loaded, workers
from .last_requests import finish_requests


class Daphne(WebServer):
    def hook(self, async_mode: str | None) -> None:
        ports: list[Any] = []

        def on_listening(listen_success: Function, server: Any, port: Any) -> Any:
            ports.append(port)
            return listen_success(server, port)

        # The reactor runs on until the result fires.
        def on_shutdown(kill_all: Function, server: Any) -> Any:
            # A signal passes on the context that it has interrupted. In that of a request, the
            # shutdown would count as a handler's, and not wait for the clients.
            ending = contextvars.Context().run(
                lambda: asyncio.ensure_future(_end_connections(server, ports))
            )
            deferred = loaded("twisted.internet.defer", "Deferred").fromFuture(ending)
            return deferred.addBoth(lambda _: kill_all(server))

        patch(
            "daphne.server.Server", listen_success=on_listening, kill_all_applications=on_shutdown
        )

    def find(self, scene: Scene) -> Found | None:
        return Found() if scene.call(DAPHNE_RUN) else None


async def _end_connections(server: Any, ports: list[Any]) -> None:
    """Closes the ports, and waits for the last requests."""
    _close_after_responses()
    # Another version may have other names.
    for port in (it for it in ports if hasattr(it, "_shouldShutdown") and it.connected):
        for connection in close_port([port], functools.partial(_close_now, port)):
            # Twisted takes a copy. The client may have left.
            with connection, contextlib.suppress(OSError):
                port.reactor.adoptStreamConnection(
                    connection.fileno(), connection.family, port.factory
                )
    await workers.release_clients_of_closed_ports()
    await finish_requests(lambda: _is_busy(server))


def _is_busy(server: Any) -> bool:
    """An application can outlast its response, and a response can wait in Twisted's buffer."""
    kind = loaded("twisted.web.http", "Request")
    requests = [details for it, details in server.connections.items() if isinstance(it, kind)]
    tasks = filter(None, (details.get("application_instance") for details in requests))
    return (
        any("disconnected" not in details for details in requests)
        or not all(task.done() for task in tasks)
        or bool(loaded("twisted.internet", "reactor").getWriters())
    )


def _close_now(port: Any) -> None:
    """`stopListening` would close it later, and discard the accept queue of all its copies."""
    port._shouldShutdown = False
    port.stopReading()
    port.connectionLost(None)


def _close_after_responses() -> None:
    """A proxy sends no further request over a connection that has had this header."""

    def is_persistent(_check: Function, _channel: Any, request: Any, _version: bytes) -> bool:
        request.responseHeaders.setRawHeaders(b"Connection", [b"close"])
        return False

    patch("twisted.web.http.HTTPChannel", checkPersistence=is_persistent)
