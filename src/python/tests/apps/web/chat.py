"""The handlers for all asynchronous web servers."""

import asyncio
import os
import signal
import time

import roomcast
import socketio

from . import probes


def create(async_mode):
    """Returns the server, and the function for `GET /app/<action>/<text>`."""
    sio = socketio.AsyncServer(async_mode=async_mode, client_manager=roomcast.AsyncManager(**probes.OPTIONS), **probes.PINGS)

    @sio.event
    async def connect(sid, environ):
        await sio.save_session(sid, {"name": environ.get("HTTP_X_NAME")})

    @sio.event
    async def disconnect(sid, *_):
        probes.on_disconnect(sid)
        if seconds := os.environ.get("FAREWELL_SECONDS"):
            await asyncio.sleep(float(seconds))
            await sio.emit("farewell", sid)

    @sio.event
    async def interrupt(_, number):
        signal.raise_signal(number)

    @sio.event
    async def describe(sid):
        return {**probes.describe(sio.get_environ(sid)), "session": (await sio.get_session(sid))["name"]}

    @sio.event
    async def say(sid, message):
        await sio.emit("said", message)

    async def route(action, text):
        if action == "state":
            # Lets another worker accept the next connection.
            time.sleep(0.005)
        elif action == "start":
            await sio.manager.start()
        elif action == "stop":
            await sio.manager.stop()
        elif action == "say":
            await sio.emit("said", text)
        elif action == "fork":
            probes.fork(lambda: asyncio.SelectorEventLoop().run_until_complete(sio.emit("said", text)))
        elif action == "fill":
            await sio.emit("said", os.urandom(int(text) // 2).hex())
        elif action == "kick":
            await sio.disconnect(text)
        elif action == "download":
            return "x" * int(text)
        elif action == "later":
            probes.report("waiting for", text)
            while not os.path.exists(os.path.join(os.environ["TMPDIR"], text)):
                await asyncio.sleep(0.02)
            await sio.emit("said", text)
        return probes.state(sio.manager)

    if "SIDE_UVICORN" in os.environ:
        probes.serve_metrics()
    return sio, route
