"""Support for Flask-SocketIO's test client, which connects without a request.

A test suite may create an application for each test and never stop one. So the servers of earlier
tests are paused, and start again with their clients when they are used.
"""

from collections.abc import Hashable
from typing import NamedTuple

from .._private import Internals
from .._runtime import run
from .core import Core
from .running import Server

# How many servers run for test clients at a time. Each has about ten open files.
MAX_RUNNING = 8


class _Paused(NamedTuple):
    path: str
    sid: str
    eio_sid: str
    rooms: list[Hashable]


class TestClients:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._paused: list[_Paused] | None = None

    async def on_connect(self, internals: Internals) -> None:
        await self._core.switch_to(internals)
        await self._start()

    def resume(self) -> Server | None:
        """Starts the server again, if it is paused."""
        return None if self._paused is None else run(self._start())

    def forget(self) -> None:
        self._paused = None

    async def _start(self) -> Server:
        core = self._core
        is_new = core.server is None and not core.is_async
        clients = self._paused or []
        self._paused = None
        core.lifecycle.on_test_client()
        server = await core.joined()
        with server.node.lock:
            for paused in clients:
                namespace = server.namespaces.open(paused.path)
                client = namespace.connect(paused.sid, paused.eio_sid, None, None)
                namespace.native.accept(client.number)
                for room in paused.rooms:
                    namespace.enter(client, room)
        if is_new:
            _running[:] = [*(it for it in _running if it._core.server and it is not self), self]
            if len(_running) > MAX_RUNNING:
                await _running.pop(0)._pause()
        return server

    async def _pause(self) -> None:
        server = self._core.server
        if server is None or server.serving.sessions.by_id or self._core.lifecycle.has_listened:
            return
        clients = [
            _Paused(path, client.sid, client.eio_sid, list(client.rooms.values()))
            for path, namespace in server.namespaces.by_path.items()
            for client in namespace.by_sid.values()
        ]
        await self._core.shutdown.stop()
        self._paused = clients


# From the least recently started.
_running: list[TestClients] = []
