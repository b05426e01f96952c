"""A server whose seed function does what the file SEEDS says: it has the result in JSON, or "raise" or "hang"."""

import os

MODE = os.environ.get("MODE", "asgi")
if MODE == "eventlet":
    import eventlet

    eventlet.monkey_patch()
elif os.environ.get("PATCH"):
    from gevent import monkey

    monkey.patch_all()

import asyncio  # noqa: E402
import json  # noqa: E402
import time  # noqa: E402
from pathlib import Path  # noqa: E402

import roomcast  # noqa: E402
import socketio  # noqa: E402


def read():
    order = json.loads(Path(os.environ["SEEDS"]).read_text())
    os.write(1, f"called: {order}\n".encode())
    if order == "raise":
        raise OSError("the registry\nis down")
    return order


def plain():
    order = read()
    time.sleep(3600 if order == "hang" else 0.7)
    return order


async def coroutine():
    order = read()
    await asyncio.sleep(3600 if order == "hang" else 0.7)
    return order


seeds = {"plain": plain, "async": coroutine, "awaitable": lambda: coroutine()}[os.environ.get("FUNCTION", "plain")]

if MODE == "asgi":
    manager = roomcast.AsyncManager(seeds=seeds)
    sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
    app = socketio.ASGIApp(sio)

    @sio.event
    async def say(sid, text):
        await sio.emit("said", text)
else:
    manager = roomcast.Manager(seeds=seeds)
    sio = socketio.Server(async_mode=MODE, client_manager=manager)
    app = socketio.WSGIApp(sio)
    sio.on("say", lambda sid, text: sio.emit("said", text))

    @sio.event
    def fork(sid, text):
        if (child := os.fork()) == 0:
            roomcast.Manager(write_only=True, seeds=seeds, listen="127.0.0.1:0").emit("said", text)
            os._exit(0)
        return child


sio.on("members", lambda sid: len(manager.members()))
if "EARLY" in os.environ:
    roomcast.Manager(write_only=True, seeds=seeds, listen="127.0.0.1:0").emit("said", os.environ["EARLY"])

if __name__ == "__main__":
    address = ("127.0.0.1", int(os.environ["PORT"]))
    if MODE == "eventlet":
        import eventlet.wsgi

        eventlet.wsgi.server(eventlet.listen(address), app, log_output=False)
    else:
        from gevent.pywsgi import WSGIServer

        WSGIServer(address, app, log=None).serve_forever()
