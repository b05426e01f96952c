"""A server of `just bench clients`, `just bench many_clients` and `just bench busy_rooms`.

It has the events of `serve.rs` and `busy_server.rs` in `cluster-tests/bench-worker/src` that its cases need.
The event `repeat` emits a message several times. The first argument is `asgi`, `fastapi` or `gevent`.
`cluster-tests/benches/servers/mod.rs` describes the others.
"""

import gc
import signal
import sys
from typing import Any

from web_servers import run_gunicorn, run_uvicorn

MODE, SYSTEM, NUMBER, ADDRESS = sys.argv[1:5]
IS_ASYNC = MODE != "gevent"
IS_ROOMCAST = SYSTEM.startswith("roomcast")
HAS_REPLAY = SYSTEM.endswith("-missed")
# All servers know the UDP port of their seed, so they share the TCP port with that number.
SHARED_PORT = int(ADDRESS.rpartition(":")[2]) if SYSTEM.startswith("roomcast-shared") else None
# The clients connect at once, so all their heartbeats would fall into one measurement.
HEARTBEAT = {"ping_interval": 600, "ping_timeout": 600}
# By default, each event of a client has its own task, and these can overtake each other.
IN_ORDER = {"async_handlers": False}
OPTIONS = IN_ORDER if sys.argv[5:] == ["busy-rooms"] else HEARTBEAT

manager: Any = None


def create_manager() -> Any:
    """Imports only what the system needs, because memory is measured."""
    if IS_ROOMCAST:
        import roomcast

        place = {"listen": ADDRESS} if NUMBER == "0" else {"listen": "127.0.0.1:0", "seeds": [ADDRESS]}
        return (roomcast.AsyncManager if IS_ASYNC else roomcast.Manager)(secret="5f" * 32, keep_missed=HAS_REPLAY, **place)
    if SYSTEM == "redis":
        import socketio

        # Each concurrent emit takes a connection, and beyond the default of 100 the manager loses messages.
        url = f"redis://{ADDRESS}?max_connections=1000"
        return (socketio.AsyncRedisManager if IS_ASYNC else socketio.RedisManager)(url)
    return None


def is_ready() -> bool:
    """Each server waits for as many others as its number, so the last one waits for all."""
    return not IS_ROOMCAST or len(manager.members()) > int(NUMBER)


def create_asgi_app() -> Any:
    import socketio

    global manager
    manager = create_manager()
    sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager, **OPTIONS)

    @sio.event
    async def connect(sid: str, *_: object) -> None:
        await sio.emit("ready", to=sid, ignore_queue=True)

    @sio.event
    async def join(sid: str, room: str) -> None:
        if HAS_REPLAY:
            await manager.rejoin(sid, room)
        else:
            await sio.enter_room(sid, room)

    @sio.event
    async def leave(sid: str, room: str) -> None:
        await sio.leave_room(sid, room)

    @sio.on("share")
    @sio.on("share-bytes")
    async def share(_sid: str, room: str, data: str | bytes) -> None:
        await sio.emit("said", data, to=room)

    @sio.event
    async def say(sid: str, room: str, text: str) -> None:
        await sio.emit("said", text, to=room, skip_sid=sid)

    @sio.event
    async def repeat(_sid: str, room: str, text: str, count: int) -> None:
        for _ in range(count):
            await sio.sleep(0)
            await sio.emit("said", text, to=room)

    @sio.event
    async def announce(_sid: str, text: str) -> None:
        await sio.emit("said", text)

    if sys.argv[5:] == ["features"]:
        import features

        return features.create_app(sio, manager, NUMBER)
    if MODE == "fastapi":
        from fastapi import FastAPI

        app = FastAPI()
        app.mount("/socket.io", socketio.ASGIApp(sio))
        return app
    return socketio.ASGIApp(sio)


def create_wsgi_app() -> Any:
    import socketio

    global manager
    manager = create_manager()
    sio = socketio.Server(async_mode="gevent", client_manager=manager, **OPTIONS)

    @sio.event
    def connect(sid: str, *_: object) -> None:
        sio.emit("ready", to=sid, ignore_queue=True)

    @sio.event
    def join(sid: str, room: str) -> None:
        if HAS_REPLAY:
            manager.rejoin(sid, room)
        else:
            sio.enter_room(sid, room)

    @sio.event
    def share(_sid: str, room: str, text: str) -> None:
        sio.emit("said", text, to=room)

    @sio.event
    def say(sid: str, room: str, text: str) -> None:
        sio.emit("said", text, to=room, skip_sid=sid)

    @sio.event
    def repeat(_sid: str, room: str, text: str, count: int) -> None:
        for _ in range(count):
            sio.sleep(0)
            sio.emit("said", text, to=room)

    @sio.event
    def announce(_sid: str, text: str) -> None:
        sio.emit("said", text)

    return socketio.WSGIApp(sio)


signal.signal(signal.SIGURG, lambda *_: gc.collect())
if IS_ASYNC:
    run_uvicorn(create_asgi_app(), is_ready, SHARED_PORT)
else:
    run_gunicorn(create_wsgi_app, is_ready, SHARED_PORT)
