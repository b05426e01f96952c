import socketio

from . import chat

sio, route = chat.create("asgi")


async def routes(scope, receive, send):
    if scope["type"] == "http":
        body = await route(*scope["path"].split("/")[2:])
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body.encode()})
    elif scope["type"] == "websocket" and scope["path"] == "/foreign":
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] != "websocket.disconnect":
            pass


app = socketio.ASGIApp(sio, routes, on_startup=lambda: None)
