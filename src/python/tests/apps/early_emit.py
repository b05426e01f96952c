"""Emits while it is imported, and flushes in a handler. With EXPIRES, it waits until the emitter has given the message up."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor

import roomcast
import socketio
from werkzeug.serving import run_simple

if os.environ["MODE"] == "asgi":
    sio = socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.AsyncManager())
    app = socketio.ASGIApp(sio)
    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, sio.emit("starting")).result()

    @sio.on("post")
    async def post_with_asyncio(_):
        await sio.emit("said")
        try:
            await sio.manager.flush()
        except roomcast.LostError as error:
            return str(error)
        return "flushed"

else:
    sio = socketio.Server(async_mode="threading", client_manager=roomcast.Manager())
    app = socketio.WSGIApp(sio)
    sio.emit("starting")

    @sio.on("post")
    def post_with_threads(_):
        sio.emit("said")
        try:
            sio.manager.flush()
        except roomcast.LostError as error:
            return str(error)
        return "flushed"


if "EXPIRES" in os.environ:
    time.sleep(20)
if __name__ == "__main__":
    run_simple("127.0.0.1", int(os.environ["PORT"]), app, threaded=True)
