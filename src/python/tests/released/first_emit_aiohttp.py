"""A server that never calls `start`, and joins the cluster at its first emit."""

import os

import roomcast
import socketio
from aiohttp import web

sio = socketio.AsyncServer(async_mode="aiohttp", client_manager=roomcast.AsyncManager(keep_missed=True))
app = web.Application()
sio.attach(app)


async def say(request):
    await sio.emit("said", request.match_info["text"], to="lobby")
    return web.json_response([member.state for member in sio.manager.members()])


app.router.add_get("/say/{text}", say)
web.run_app(app, host="127.0.0.1", port=int(os.environ["PORT"]))
