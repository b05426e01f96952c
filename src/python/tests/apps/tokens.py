"""Handlers that block their whole worker after an emit, until the test creates a file. `MODE` is `asgi` or `gevent`."""

import os
from collections.abc import Callable

import roomcast
import socketio
from roomcast import _native
from roomcast._runtime import call, run
from roomcast._writes import quiet

IS_GEVENT = os.environ["MODE"] == "gevent"
# A garbage collection, or a slow machine, must not use up the time for yields.
quiet.BUDGET_SECONDS = quiet.MAX_YIELD_SECONDS = 60
manager = roomcast.Manager(yield_on_emit="YIELDS" in os.environ) if IS_GEVENT else roomcast.AsyncManager()
sio = (socketio.Server if IS_GEVENT else socketio.AsyncServer)(async_mode=os.environ["MODE"], client_manager=manager, ping_interval=3600)
app = (socketio.WSGIApp if IS_GEVENT else socketio.ASGIApp)(sio)
returned: list[int] = []


def event(handler: Callable) -> None:
    sio.on(handler.__name__, (lambda *args: run(handler(*args))) if IS_GEVENT else handler)


@event
async def answer(sid: str, files: list[str], size: int) -> None:
    for file in files:
        await call(sio.emit, "token", "x" * size, to=sid)
        while not os.path.exists(file):
            _native.sleep(5)


@event
async def race(sid: str, count: int) -> list[int]:
    async def emit(number: int) -> None:
        await call(sio.emit, "number", number, to=sid)
        returned.append(number)

    returned.clear()
    tasks = []
    for number in range(count):
        tasks.append(sio.start_background_task((lambda it: run(emit(it))) if IS_GEVENT else emit, number))
        if number % 3 == 0:
            await call(sio.sleep, 0)
    while len(returned) < count:
        await call(sio.sleep, 0.01)
    return returned


@event
async def switches(sid: str) -> int:
    returned.clear()
    sio.start_background_task(returned.append, 0)
    sio.emit("token", "x", to=sid)
    return len(returned)


sio.on("join", sio.enter_room)
