"""The Python server of the scenes, built on `src/python/tests/apps/features.py`. `Server.step` in `stage.py` describes the operations."""

import json
import os
from typing import Any
from urllib.parse import parse_qs

import calls
from features import app, done, manager, on, plain, sio

__all__ = ["app", "calls"]

sio.eio.max_http_buffer_size = 10_000_000
sio.always_connect = "ALWAYS_CONNECT" in os.environ
# What the calls of `rejoin` in each client's connect handler have returned.
results = {}
# How long a client's disconnect handler waits, in seconds, and the rooms that it has seen before and after.
lingering, last_rooms = {}, {}


def print_case(environ: dict[str, Any]) -> Any:
    """For `test_odd_requests.py`. On an owner, only the check of the origin gets a forwarded request, whose address is the handshake's."""
    if "HTTP_X_CASE" in environ:
        values = {f"x-{name}": environ.get(f"HTTP_X_{name.upper()}") for name in ("case", "a", "b")}
        [sid, *_] = parse_qs(environ["QUERY_STRING"]).get("sid", [None])
        print(f"seen {json.dumps({**values, 'sid': sid, 'method': environ['REQUEST_METHOD'], 'address': None})}")
    return allowed_origins(environ)


allowed_origins = sio.eio._cors_allowed_origins
sio.eio._cors_allowed_origins = print_case


async def connect(sid, environ, auth=None):
    auth = auth or {}
    assert "roomcast" not in auth
    if "data" in auth:
        manager.set_data(sid, auth["data"])
    for room in auth.get("join", []):
        await done(sio.enter_room(sid, room))
    if "lingerMs" in auth:
        lingering[sid] = auth["lingerMs"] / 1000
    if "delayMs" in auth:
        await done(sio.sleep(auth["delayMs"] / 1000))
    results[sid] = await rejoin_all(sid, auth)
    if "rejectMs" in auth:
        await done(sio.sleep(auth["rejectMs"] / 1000))
    return "rejectMs" not in auth


on("connect")(connect)
on("connect", "/team-1")(connect)


@on("disconnect")
async def disconnect(sid, reason=None):
    if sid in lingering:
        before = sio.rooms(sid)
        await done(sio.sleep(lingering.pop(sid)))
        last_rooms[sid] = [before, sio.rooms(sid)]


async def rejoin_all(sid, fields):
    since = fields["since"] / 1000 if fields.get("since") else None
    return [(await done(manager.rejoin(sid, rooms, since=since))).reason or "complete" for rooms in fields.get("calls", [])]


async def emit(step):
    way, answers = step["way"], []
    options = {"to": step["sid"] if way == "socket" else step["rooms"] or None, "skip_sid": step["except"], "ignore_queue": way == "local"}
    if way == "ask":
        options["callback"] = lambda *answer: answers.append(answer)
    for args in step["messages"] * step["times"]:
        await done(sio.emit(step["event"], tuple(args), namespace=step["namespace"], **options))
    while way == "ask" and len(answers) < await done(manager.count(step["rooms"])):
        await done(sio.sleep(0.01))
    return len(answers)


async def play(_, step):
    sid, rooms, namespace = step["sid"], step["rooms"], step["namespace"]
    match step["op"]:
        case "emit":
            return await emit(step)
        case "join":
            for room in rooms:
                await done(sio.enter_room(sid, room))
        case "disconnect":
            await done(sio.disconnect(sid))
        case "last rooms":
            return last_rooms.get(sid)
        case "leave" if step["way"] == "command":
            for room in rooms:
                await done(sio.close_room(room))
        case "leave" | "kick":
            for room in rooms:
                await done(sio.leave_room(sid, room))
            if step["op"] == "kick":
                await done(sio.disconnect(sid))
        case "rejoin":
            return await rejoin_all(sid, step)
        case "results":
            return results.get(sid)
        case "rooms":
            return sio.rooms(sid, namespace) or None
        case "count":
            return [await done(manager.count(rooms)), len(await done(manager.clients(rooms)))]
        case "flush":
            await done(manager.flush(60))


on("step")(play)


@on("steps")
async def play_all(sid, steps):
    for step in steps:
        await play(sid, step)


@on("say")
async def say(sid, room, value):
    await done(sio.emit("said", value, to=room, skip_sid=sid))


@on("echo")
async def echo(_, data):
    return data


@on("*")
async def fallback(event, sid, *_):
    await done(sio.emit("heard", event, to=sid))


@on("data")
async def set_data(sid, data):
    manager.set_data(sid, data)


@on("join")
async def join(sid, room):
    await done(sio.enter_room(sid, room))


@on("leave")
async def leave(sid, room):
    await done(sio.leave_room(sid, room))


@on("watch")
async def watch(sid, room):
    def report_list(_=None):
        value = {key: [{"sid": it.sid, "server": it.server, "data": it.data} for it in clients] for key, clients in people.entries.items()}
        return sio.emit("watched list", {"room": room, "value": value}, to=sid)

    def report_count(value):
        return sio.emit("watched count", {"room": room, "value": value}, to=sid)

    people = await done(manager.watch_presence(room, report_list, key="user"))
    await done(report_list())
    count = await done(manager.watch_presence_count(room, report_count))
    await done(report_count(count.count))


@on("patiently")
async def ask_patiently(sid, method, *args):
    return plain(await done(getattr(manager, method)(*args, timeout=60)))
