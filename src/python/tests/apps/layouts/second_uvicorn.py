"""Runs another uvicorn server for a moment, as for an OAuth callback. It imports uvicorn only after it has created the manager."""

import asyncio
import os

import roomcast
import socketio

sio = socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.AsyncManager())


@sio.event
async def visit(sid):
    other = uvicorn.Server(uvicorn.Config(socketio.ASGIApp(None), port=0, lifespan="off"))
    serving = asyncio.create_task(other.serve())
    while not other.started:
        await asyncio.sleep(0.01)
    other.should_exit = True
    await serving
    return "the other server has ended"


@sio.event
async def disconnect(sid, _):
    print("disconnected")


if __name__ == "__main__":
    import uvicorn

    uvicorn.run(socketio.ASGIApp(sio), port=int(os.environ["PORT"]))
