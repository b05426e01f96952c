import socketio
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

from . import chat

sio, route = chat.create("asgi")
app = FastAPI()
app.get("/app/{action}/{text}", response_class=PlainTextResponse)(route)
app.mount("/socket.io", socketio.ASGIApp(sio))
