"""A server with Flask-SocketIO and threads."""

import dataclasses
import os
from decimal import Decimal
from pathlib import Path

import roomcast
from flask import Flask, request
from flask_socketio import SocketIO

PACKAGE = str(Path(roomcast.__file__).resolve().parent)
manager = roomcast.Manager(keep_missed=True)
manager.inform_presence("people", "lobby", key="user")
manager.inform_presence("cards", prefix="hall", key="user", fields=["colour"], namespace="/")
app = Flask(__name__)
sio = SocketIO(app, async_mode="threading", client_manager=manager)
seen = {"joined": [], "notes": [], "changes": [], "counts": []}
watches = []


@app.get("/say/<text>")
def say_over_http(text):
    sio.emit("said", text, to="lobby")
    return PACKAGE


@sio.event
def connect(auth):
    manager.set_data(request.sid, {"user": auth["user"]})
    manager.rejoin(request.sid, "lobby")


@sio.event
def about():
    return {"pid": os.getpid(), "package": PACKAGE, "members": [dataclasses.asdict(it) for it in manager.members()], **seen}


@sio.event
def say(text, to="lobby"):
    sio.emit("said", text, to=to)


@sio.event
def ask(other, text):
    return sio.server.call("question", text, to=other, timeout=60)


@sio.event
def rejoin(rooms, since):
    verdict = manager.rejoin(request.sid, rooms, since=since)
    return [bool(verdict), verdict.reason]


@sio.event
def enter(other, room):
    sio.server.enter_room(other, room)


@sio.event
def leave(other, room):
    sio.server.leave_room(other, room)


@sio.event
def close(room):
    sio.close_room(room)


@sio.event
def kick(other):
    sio.server.disconnect(other)


@sio.event
def count(room):
    return manager.count(room, timeout=60)


@sio.event
def clients(room):
    return [[it.sid, it.server, it.data, room in it.rooms] for it in manager.clients(room, timeout=60)]


@sio.event
def watch():
    def on_change(changes):
        seen["changes"] += [[it.type, it.key, [client.sid for client in it.clients]] for it in changes]

    watches.append(manager.watch_presence("lobby", on_change, key="user"))
    watches.append(manager.watch_presence_count("lobby", seen["counts"].append))


@sio.event
def watched():
    people, number = watches
    return [{key: [it.sid for it in clients] for key, clients in people.entries.items()}, number.count, people.missing + number.missing]


@sio.event
def unwatch():
    while watches:
        watches.pop().close()


@sio.event
def tell_servers(text):
    manager.emit_to_servers("note", text)
    manager.flush()


@sio.event
def ask_servers(numbers):
    try:
        return manager.call_servers("divide", numbers, timeout=60)
    except roomcast.IncompleteError as error:
        return {"missing": error.missing, "partial": error.partial}


@sio.event
def post(text, timeout):
    sio.emit("said", text, to="lobby")
    try:
        manager.flush(timeout=timeout)
    except roomcast.LostError as error:
        return {"missing": error.missing}
    return "stored"


@sio.event
def rejoin_several(rooms):
    return bool(manager.rejoin(request.sid, tuple(rooms)))


@sio.event
def say_to_numbers(number):
    sio.emit("said", "decimal", to=Decimal(number))
    sio.emit("said", "range", to=range(number, number + 2))


@manager.on_cluster_event
def on_cluster_event(event):
    if event.type == "join":
        seen["joined"].append([event.server, event.address])


@manager.on_server_event("note")
def note(server, text):
    seen["notes"].append([server, text])


@manager.on_server_event("divide")
def divide(server, numbers):
    return numbers[0] / numbers[1]
