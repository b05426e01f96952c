"""Two clusters of two servers in one process, with and without `batch_writes`, which play the steps of `write_plans.py`.

The first part of a request's path names the server. `SETUP` has the web server's settings, and `PORTS` the first of eight ports.
"""

import asyncio
import contextlib
import functools
import json
import os
import random
import socket

import roomcast
import socketio
from roomcast import _writes
from roomcast._runtime import call, run

SETUP = json.loads(os.environ["SETUP"])
PORTS = int(os.environ["PORTS"])
PEM = os.environ.get("PEM")
IS_GEVENT = "gevent" in SETUP
servers = {}
tasks = []
observed = []
if "busy" in SETUP:
    # It always collects further turns.
    _writes.BUSY_FLUSHES = 0.25
    _writes.BUSY_SECONDS = 0
    _writes.BUSY_PAUSE = _writes.COLLECT_FLUSHES = 1e9


def create(name: str, number: int) -> None:
    manager = (roomcast.Manager if IS_GEVENT else roomcast.AsyncManager)(
        batch_writes=name.startswith("on"),
        client_memory_bytes=SETUP.get("memory"),
        keep_missed=True,
        find_workers=False,
        secret="5f" * 32,
        listen=f"127.0.0.1:{PORTS + number}",
        seeds=f"127.0.0.1:{PORTS + number - number % 2}",
    )
    sio = servers[name] = (socketio.Server if IS_GEVENT else socketio.AsyncServer)(
        async_mode="gevent" if IS_GEVENT else "asgi",
        client_manager=manager,
        ping_interval=300,
        serializer=SETUP.get("serializer", "default"),
    )

    async def play(_: str, sids: list[str], steps: list[list]) -> None:
        for kind, *args in [*steps, ["pause"]]:
            if kind == "pause":
                await call(sio.sleep, 0)
            else:
                # Tasks start in this order, all in one turn.
                function, *args = step(sio, sids, kind, args)
                tasks.append(sio.start_background_task(function, *args))

    def emit_and_block(sid: str) -> None:
        sio.sleep(0.01)
        sio.emit("progress", to=sid)
        sio.sleep(0)
        input()

    sio.on("emit and block", emit_and_block)
    sio.on("play", (lambda *args: run(play(*args))) if IS_GEVENT else play)
    sio.on("connected", lambda _, sid: manager.is_connected(sid, "/"))
    sio.on("observed", lambda _: observed)
    sio.on("servers", lambda _: sum(member.state == "live" for member in manager.members()))
    if "admin" in SETUP and number == 0:
        sio.instrument(auth=False, mode="production")


def step(sio: socketio.Server, sids: list[str], kind: str, args: list) -> tuple:
    if kind == "emit":
        label, to, skipped, form, size, asks = args
        options = {"to": sids[to] if isinstance(to, int) else to, "skip_sid": [sids[it] for it in skipped]}
        return functools.partial(sio.emit, callback=print if asks else None, **options), label, data_of(label, form, size)
    sid = sids[args[0]]
    eio_sid = sio.manager.eio_sid_from_sid(sid, "/")
    return {
        "join": (sio.enter_room, sid, args[-1]),
        "leave": (sio.leave_room, sid, args[-1]),
        "disconnect": (sio.disconnect, sid),
        "raw": (sio.eio.send, eio_sid, args[-1]),
        "close": (sio.eio.disconnect, eio_sid),
    }[kind]


def data_of(label: str, form: str, size: int) -> object:
    noise = random.Random(label).randbytes(size)
    return {"text": noise.hex()[:size], "words": ("the same wörds " * (size // 10 + 1))[:size], "binary": [noise, b""]}[form]


async def start() -> socket.socket:
    for number, name in enumerate(["on", "on-relay", "off", "off-relay"]):
        create(name, number)
    for number, sio in enumerate(servers.values()):
        os.environ["ROOMCAST_STATUS"] = f"127.0.0.1:{PORTS + 4 + number}"
        await call(sio.manager.start)
    listener = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
    # Connections inherit these. A client that does not read soon blocks its writer.
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 << 10)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # With the loopback interface's large segments, such a small buffer would make TCP wait for its timers.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    return listener


async def asgi(scope: dict, receive: object, send: object) -> None:
    @functools.wraps(send)
    async def observe(message: dict) -> None:
        observed.append(message.get("text"))
        await send(message)

    await servers[scope["path"].split("/")[1]].handle_request(scope, receive, observe if b"observed" in scope["query_string"] else send)


def wsgi(environ: dict, start_response: object) -> list[bytes]:
    return servers[environ["PATH_INFO"].split("/")[1]].handle_request(environ, start_response)


async def serve_with_uvicorn() -> None:
    import uvicorn

    app = asgi
    if "fastapi" in SETUP:
        from fastapi import FastAPI
        from starlette.middleware.cors import CORSMiddleware
        from starlette.middleware.sessions import SessionMiddleware

        app = FastAPI()
        app.add_middleware(CORSMiddleware)
        app.add_middleware(SessionMiddleware, secret_key="test")
        app.mount("/", asgi)
    config = uvicorn.Config(app, ws=SETUP.get("ws", "auto"), ws_ping_interval=None, ssl_certfile=PEM, lifespan="off", log_level="warning")
    await uvicorn.Server(config).serve([await start()])


def serve_with_gevent() -> None:
    import gevent.pywsgi
    import gevent.socket

    options = {"certfile": PEM} if PEM else {}
    with contextlib.suppress(ImportError):
        from geventwebsocket.handler import WebSocketHandler

        options["handler_class"] = WebSocketHandler
    listener = gevent.socket.socket(fileno=run(start()).detach())
    gevent.pywsgi.WSGIServer(listener, wsgi, log=None, **options).serve_forever()


if IS_GEVENT:
    serve_with_gevent()
elif "uvloop" in SETUP:
    import uvloop

    uvloop.run(serve_with_uvicorn())
else:
    asyncio.run(serve_with_uvicorn())
