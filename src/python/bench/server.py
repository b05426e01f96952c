"""One worker of the benchmark. MODE is its `async_mode`, and REDIS selects the Redis manager."""

import os
import time
from collections.abc import Iterator
from typing import Any

import roomcast
import socketio

IS_ASYNC = os.environ["MODE"] == "asgi"
REDIS = os.environ.get("REDIS")
TEXT = "x" * 200


def messages(rooms: list[str], count: int, pause: float) -> Iterator[tuple[str, float]]:
    """The room of each message, and how long to wait before it."""
    began = time.monotonic()
    for number in range(count):
        yield rooms[number % len(rooms)], max(began + number * pause - time.monotonic(), 0)


async def pump_async(_: str, *args: Any) -> None:
    for room, wait in messages(*args):
        await sio.sleep(wait)
        await sio.emit("said", {"at": time.time(), "text": TEXT}, to=room)


def pump(_: str, *args: Any) -> None:
    for room, wait in messages(*args):
        sio.sleep(wait)
        sio.emit("said", {"at": time.time(), "text": TEXT}, to=room)


async def join_async(sid: str, room: str) -> None:
    await sio.enter_room(sid, room)


if IS_ASYNC:
    sio = socketio.AsyncServer(async_mode="asgi", client_manager=socketio.AsyncRedisManager(REDIS) if REDIS else roomcast.AsyncManager())
    app = socketio.ASGIApp(sio)
else:
    sio = socketio.Server(async_mode="gevent", client_manager=socketio.RedisManager(REDIS) if REDIS else roomcast.Manager())
    app = socketio.WSGIApp(sio)
sio.on("pump", pump_async if IS_ASYNC else pump)
sio.on("join", join_async if IS_ASYNC else sio.enter_room)
sio.on("pid", lambda _: os.getpid())
