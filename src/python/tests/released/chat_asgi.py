"""A server with asyncio."""

import dataclasses
import os
from decimal import Decimal
from pathlib import Path

import roomcast
import socketio

PACKAGE = str(Path(roomcast.__file__).resolve().parent)
manager = roomcast.AsyncManager(keep_missed=True)
manager.inform_presence("people", "lobby", key="user")
manager.inform_presence("cards", prefix="hall", key="user", fields=["colour"], namespace="/")
sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
seen = {"joined": [], "notes": [], "changes": [], "counts": []}
watches = []


async def say_over_http(scope, receive, send):
    if scope["type"] == "http":
        await sio.emit("said", scope["path"].removeprefix("/say/"), to="lobby")
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": PACKAGE.encode()})


app = socketio.ASGIApp(sio, say_over_http, on_startup=lambda: None)


@sio.event
async def connect(sid, environ, auth):
    manager.set_data(sid, {"user": auth["user"]})
    await manager.rejoin(sid, "lobby")


@sio.event
async def about(sid):
    return {"pid": os.getpid(), "package": PACKAGE, "members": [dataclasses.asdict(it) for it in manager.members()], **seen}


@sio.event
async def say(sid, text, to="lobby"):
    await sio.emit("said", text, to=to)


@sio.event
async def ask(sid, other, text):
    return await sio.call("question", text, to=other, timeout=60)


@sio.event
async def rejoin(sid, rooms, since):
    verdict = await manager.rejoin(sid, rooms, since=since)
    return [bool(verdict), verdict.reason]


@sio.event
async def enter(sid, other, room):
    await sio.enter_room(other, room)


@sio.event
async def leave(sid, other, room):
    await sio.leave_room(other, room)


@sio.event
async def close(sid, room):
    await sio.close_room(room)


@sio.event
async def kick(sid, other):
    await sio.disconnect(other)


@sio.event
async def count(sid, room):
    return await manager.count(room, timeout=60)


@sio.event
async def clients(sid, room):
    return [[it.sid, it.server, it.data, room in it.rooms] for it in await manager.clients(room, timeout=60)]


@sio.event
async def watch(sid):
    async def on_change(changes):
        seen["changes"] += [[it.type, it.key, [client.sid for client in it.clients]] for it in changes]

    watches.append(await manager.watch_presence("lobby", on_change, key="user"))
    watches.append(await manager.watch_presence_count("lobby", seen["counts"].append))


@sio.event
async def watched(sid):
    people, number = watches
    return [{key: [it.sid for it in clients] for key, clients in people.entries.items()}, number.count, people.missing + number.missing]


@sio.event
async def unwatch(sid):
    while watches:
        watches.pop().close()


@sio.event
async def tell_servers(sid, text):
    await manager.emit_to_servers("note", text)
    await manager.flush()


@sio.event
async def ask_servers(sid, numbers):
    try:
        return await manager.call_servers("divide", numbers, timeout=60)
    except roomcast.IncompleteError as error:
        return {"missing": error.missing, "partial": error.partial}


@sio.event
async def post(sid, text, timeout):
    await sio.emit("said", text, to="lobby")
    try:
        await manager.flush(timeout=timeout)
    except roomcast.LostError as error:
        return {"missing": error.missing}
    return "stored"


@sio.event
async def rejoin_several(sid, rooms):
    return bool(await manager.rejoin(sid, tuple(rooms)))


@sio.event
async def say_to_numbers(sid, number):
    await sio.emit("said", "decimal", to=Decimal(number))
    await sio.emit("said", "range", to=range(number, number + 2))


@manager.on_cluster_event
async def on_cluster_event(event):
    if event.type == "join":
        seen["joined"].append([event.server, event.address])


@manager.on_server_event("note")
async def note(server, text):
    seen["notes"].append([server, text])


@manager.on_server_event("divide")
def divide(server, numbers):
    return numbers[0] / numbers[1]
