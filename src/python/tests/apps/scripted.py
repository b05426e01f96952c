"""A server without roomcast that sends whatever its client asks for. SERIALIZER is its serializer, and MAX_PAYLOAD its limit."""

import asyncio
import os
import urllib.parse

import socketio
from engineio import packet

sio = socketio.AsyncServer(
    async_mode="asgi",
    serializer=os.environ.get("SERIALIZER", "default"),
    max_http_buffer_size=int(os.environ.get("MAX_PAYLOAD", 1_000_000)),
    ping_interval=float(os.environ.get("PING_INTERVAL", 25)),
    ping_timeout=120,
)
served = socketio.ASGIApp(sio)
auths = {}
tokens = []
failures = []


async def app(scope, receive, send):
    if scope["type"] == "http":
        tokens.append(urllib.parse.parse_qs(scope["query_string"].decode()).get("t", [""])[0])
        if scope["method"] == "POST" and failures:
            await send({"type": "http.response.start", "status": failures.pop()})
            return await send({"type": "http.response.body"})
    await served(scope, receive, send)


@sio.event
async def connect(sid, environ, auth=None):
    auths[sid] = auth
    if auth and "greet" in auth:
        await sio.emit("greeting", to=sid)
        await sio.sleep(0.2)


async def close_session(eio_sid, *reason):
    """Engine.IO leaves the last poll open until a ping is due, and the client's `disconnect` waits for it."""
    sio.eio.sockets[eio_sid].queue.put_nowait(packet.Packet(packet.NOOP))
    await sio._handle_eio_disconnect(eio_sid, *reason)


sio.eio.on("disconnect", close_session)
sio.on("auth", lambda sid: auths[sid])
sio.on("tokens", lambda _: tokens)
sio.on("fail_next_post", lambda _: failures.append(502))
sio.on("echo", lambda _, value: value)


@sio.event
async def play(sid, steps):
    """A list is an event, a text is a raw Socket.IO packet, and `None` is Engine.IO's close packet. One poll gets them all."""
    session = sio.eio.sockets[sio.manager.eio_sid_from_sid(sid, "/")]
    for step in steps:
        encoded = sio.packet_class(socketio.packet.EVENT, step, "/").encode() if isinstance(step, list) else step
        for part in encoded if isinstance(encoded, list) else [encoded]:
            session.queue.put_nowait(packet.Packet(packet.CLOSE) if part is None else packet.Packet(packet.MESSAGE, part))


@sio.event
async def play_and_answer(sid, steps, answer):
    await play(sid, steps)
    return answer


@sio.event
async def large(sid, size):
    await sio.emit("~rc", ("AAAAAAAA.1", "said", "x" * size), to=sid)


@sio.event
async def ask(sid, value):
    await sio.emit("question", value, to=sid, callback=lambda *answer: sio.start_background_task(sio.emit, "answer", answer, to=sid))


@sio.event
async def outlast_pings(sid):
    """Acknowledges after the client has answered three further pings. Engine.IO sends a ping only after the previous pong."""
    session = sio.eio.sockets[sio.manager.eio_sid_from_sid(sid, "/")]
    receive = session.receive
    pongs = asyncio.Semaphore(0)

    async def count_pongs(received):
        if received.packet_type == packet.PONG:
            pongs.release()
        await receive(received)

    session.receive = count_pongs
    for _ in range(3):
        await pongs.acquire()
    return True
