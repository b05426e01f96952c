"""A chat for the tests of `roomcast.testing`. MANAGER has the manager's arguments in JSON, or `null` for a server without roomcast."""

import json
import os
import sys

import roomcast
import socketio

options = json.loads(os.environ.get("MANAGER", "{}"))
manager = None if options is None else roomcast.AsyncManager(**options)
sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager, async_handlers=False, namespaces=["/", "/private"])
app = socketio.ASGIApp(sio, socketio_path=os.environ.get("SOCKETIO_PATH", "socket.io"))
job = roomcast.AsyncManager(write_only=True)


@sio.on("connect", namespace="/private")
async def log_in(sid, environ, auth):
    if auth != {"token": "right"}:
        raise socketio.exceptions.ConnectionRefusedError("wrong token")
    await sio.emit("welcome", environ.get("HTTP_X_NAME"), to=sid, namespace="/private")


@sio.event
async def say(sid, *args):
    await sio.emit("said", args, skip_sid=sid)


@sio.event
async def say_as_job(sid, text):
    await job.emit("said", text)


@sio.event
async def where(sid):
    return os.environ["ROOMCAST_ID"], os.getpid()


@sio.event
async def burst(sid, count):
    for number in range(count):
        await sio.emit("part", (number, bytes([number % 256])), to=sid)


@sio.event
async def ask(sid):
    await sio.emit("question", to=sid, callback=lambda answer: sio.start_background_task(sio.emit, "answered", answer, to=sid))


@sio.event
async def dismiss(sid):
    await sio.disconnect(sid)


@sio.event
async def crash(sid):
    os.write(sys.stderr.fileno(), b"last words \xff\n")
    os._exit(7)
