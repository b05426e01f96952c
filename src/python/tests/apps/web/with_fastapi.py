import socketio
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

from . import chat

sio, route = chat.create("asgi")
app = FastAPI()
app.get("/app/{action}/{text}", response_class=PlainTextResponse)(route)
app.mount("/socket.io", socketio.ASGIApp(sio))


async def traced(scope, receive, send):
    """Wraps both functions, as the middleware of Sentry and OpenTelemetry does."""

    async def traced_receive():
        return await receive()

    async def traced_send(message):
        await send(message)

    await app(scope, traced_receive, traced_send)
