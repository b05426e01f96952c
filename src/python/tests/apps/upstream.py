"""A pytest plugin that runs python-socketio's own manager tests against the roomcast managers."""

import asyncio
import inspect
from unittest import mock

import pytest
import roomcast
import socketio


def completed(manager_class, method):
    """Adds to the tests' mock what a real server has."""

    class Completed(manager_class):
        def set_server(self, server):
            server.manager = self
            server.emit = method()
            server.eio.configure_mock(async_mode="threading", max_http_buffer_size=1_000_000)
            super().set_server(server)

    return Completed


@pytest.fixture(autouse=True)
def _replace_managers(request, monkeypatch):
    monkeypatch.setattr(socketio.manager, "Manager", completed(roomcast.Manager, mock.Mock))
    monkeypatch.setattr(socketio.async_manager, "AsyncManager", completed(roomcast.AsyncManager, mock.AsyncMock))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Starts the manager, which a server does for its first client."""
    manager = pyfuncitem.instance.bm

    async def run():
        await manager.start()
        try:
            await pyfuncitem.obj()
        finally:
            await manager.stop()

    if inspect.iscoroutinefunction(pyfuncitem.obj):
        asyncio.run(run())
        return True
    manager.start()
    try:
        pyfuncitem.obj()
    finally:
        manager.stop()
    return True
