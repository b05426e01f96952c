"""Starts its manager, and watches presence, before aiohttp binds a port that other processes share."""

import os

import roomcast
import socketio
from aiohttp import web

manager = roomcast.AsyncManager()
sio = socketio.AsyncServer(async_mode="aiohttp", client_manager=manager)
app = web.Application()
sio.attach(app)


async def start(_):
    await manager.start()
    print("started as", manager.members()[0].id)
    await manager.watch_presence_count("lobby", lambda count: print("counted", count))
    await manager.watch_presence("lobby", lambda changes: print(*(change.type for change in changes)))
    await sio.emit("said", "too early")


@manager.on_cluster_event
def report(event):
    print(event.type, event.server)


@sio.event
async def connect(sid, environ):
    await sio.enter_room(sid, "lobby")


app.on_startup.append(start)
web.run_app(app, host="127.0.0.1", port=int(os.environ["PORT"]), reuse_port=True)
