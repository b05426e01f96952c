"""The application of `test_sticky.py`. The first part of a path selects a function below."""

import asyncio
import contextlib
import hashlib
import http
import json
import logging
import os
import time

import roomcast
import socketio

logging.basicConfig(format="%(name)s %(levelname)s %(message)s")
sio = socketio.AsyncServer(async_mode="asgi", cors_allowed_origins="*")
counts = {"sent": 0, "gone": 0}


@sio.event
def pid(sid):
    return os.getpid()


@sio.event
async def burst(sid, count):
    for number in range(count):
        await sio.emit("said", number if number % 50 else bytes([number % 256]), to=sid)


async def respond(send, value, status=200, headers=()):
    # Any iterable may hold the headers.
    await send({"type": "http.response.start", "status": http.HTTPStatus(status), "headers": iter(headers)})
    await send({"type": "http.response.body", "body": json.dumps(value, default=repr).encode()})


async def page(scope, receive, send):
    await respond(send, os.getpid(), headers=[(b"Cache-Control", b"public, max-age=60"), (b"set-cookie", b"own=1")])


async def seen(scope, receive, send):
    digest, more = hashlib.sha256(), True
    while more:
        message = await receive()
        digest.update(message["body"])
        more = message.get("more_body")
    await respond(send, {**scope, "digest": digest.hexdigest()})


async def early(scope, receive, send):
    await respond(send, "too large", 413)


async def stuck(scope, receive, send):
    print("a request is stuck")
    await asyncio.sleep(600)


async def large(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": bytes(range(256)) * 10_001})


async def events(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
    await receive()
    gone = asyncio.ensure_future(receive())
    while not gone.done():
        await send({"type": "http.response.body", "body": b"data: " + b"x" * 16_376 + b"\n\n", "more_body": True})
        counts["sent"] += 16_384
        await asyncio.sleep(0)
    counts["gone"] += 1


async def state(scope, receive, send):
    await respond(send, counts)


async def slow(scope, receive, send):
    print("a slow request has begun")
    if scope["query_string"]:
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        await asyncio.sleep(2)
        return await send({"type": "http.response.body", "body": b"%d" % os.getpid()})
    await asyncio.sleep(2)
    await respond(send, os.getpid())


async def block(scope, receive, send):
    print("the loop is blocked")
    time.sleep(600)


async def fail(scope, receive, send):
    if scope["query_string"]:
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"half", "more_body": True})
    raise LookupError("a fault of the application")


async def claim(scope, receive, send):
    await respond(send, await sio.manager.claim("timer"))


async def echo(scope, receive, send):
    await receive()
    if "chat" not in scope["subprotocols"]:
        return await send({"type": "websocket.close"})
    await send({"type": "websocket.accept", "subprotocol": "chat"})
    await send({"type": "websocket.send", "text": str(os.getpid())})
    while (message := await receive())["type"] == "websocket.receive":
        if message.get("text") == "close":
            return await send({"type": "websocket.close", "code": 4001, "reason": "asked"})
        await send({**message, "type": "websocket.send"})
    print("closed with", message["code"])


async def talk(scope, receive, send):
    async def write():
        with contextlib.suppress(OSError, RuntimeError):
            while not await asyncio.sleep(0.001):
                await send({"type": "websocket.send", "text": "tick"})

    await receive()
    await send({"type": "websocket.accept", "subprotocol": "chat"})
    writer, count = asyncio.create_task(write()), 0
    while (message := await receive())["type"] == "websocket.receive":
        count += 1
    writer.cancel()
    print("got", count, "and", message["code"])


async def route(scope, receive, send):
    if scope["type"] != "lifespan":
        return await globals()[scope["path"].split("/")[1]](scope, receive, send)
    scope["state"]["pid"] = os.getpid()
    for step in ("startup", "shutdown"):
        await receive()
        await send({"type": f"lifespan.{step}.complete"})


app = roomcast.sticky(socketio.ASGIApp(sio, route), sio)
