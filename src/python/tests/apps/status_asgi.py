"""A server whose event loop the test can block."""

import os
import time

import roomcast
import socketio

sio = socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.AsyncManager())
app = socketio.ASGIApp(sio)
starting_app = socketio.ASGIApp(sio, on_startup=sio.manager.start)


@sio.event
async def pid(sid):
    return os.getpid()


@sio.event
async def block(sid, path):
    """Blocks until the file exists."""
    while not os.path.exists(path):
        time.sleep(0.05)
