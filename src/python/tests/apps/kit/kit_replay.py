"""A chat with replay and flushes, for the tests of hosts in `roomcast.testing`."""

import roomcast
import socketio

manager = roomcast.AsyncManager(keep_missed=True)
sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
app = socketio.ASGIApp(sio)


@sio.event
async def connect(sid, environ):
    await manager.rejoin(sid, "lobby")


@sio.event
async def say(sid, text):
    await sio.emit("said", text, to="lobby")
    try:
        await manager.flush(50)
    except roomcast.LostError as error:
        return {"message": str(error), "missing": error.missing}
    return "flushed"
