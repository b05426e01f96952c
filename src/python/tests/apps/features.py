"""A server with replay, presence and server events. MODE is its `async_mode`, and SERIALIZER its serializer."""

import asyncio
import dataclasses
import functools
import inspect
import logging
import os
import time

import roomcast
import socketio
import thread_errors

thread_errors.install()
logging.basicConfig(format="%(name)s %(levelname)s %(message)s")
IS_ASYNC = os.environ["MODE"] == "asgi"
manager = roomcast.AsyncManager(keep_missed=True) if IS_ASYNC else roomcast.Manager(keep_missed=True)
manager.inform_presence("people", prefix="hall", key="user")
options = {"async_mode": os.environ["MODE"], "serializer": os.environ.get("SERIALIZER", "default")}
options["ping_timeout"] = int(os.environ.get("PING_TIMEOUT", 120))
sio = (socketio.AsyncServer if IS_ASYNC else socketio.Server)(client_manager=manager, **options)
app = (socketio.ASGIApp if IS_ASYNC else socketio.WSGIApp)(sio)
manager.inform_presence("cards", ["cards", 7], key="user", fields=["colour"])
seen = {"cluster": [], "notes": [], "parts": [], "changes": [], "counts": [], "verdicts": [], "answers": [], "tabs": [], "connecting": []}
watches = {}
failing = set()
farewells = {}
time.sleep(float(os.environ.get("LOAD_SECONDS", 0)))


async def done(result):
    return await result if inspect.iscoroutine(result) else result


def run(handler, *args):
    try:
        handler(*args).send(None)
    except StopIteration as end:
        return end.value


def on(event, namespace="/"):
    """Registers a coroutine, which suspends only with asyncio."""
    return lambda handler: sio.on(event, handler if IS_ASYNC else functools.partial(run, handler), namespace)


@on("connect")
async def connect(sid, environ, auth=None):
    # With MessagePack, `undefined` arrives as an extension type.
    auth = auth if isinstance(auth, dict) else {}
    assert "roomcast" not in auth
    seen["connecting"].append(sid)
    if "farewell" in auth:
        farewells[sid] = auth["farewell"]
    manager.set_data(sid, auth.get("data", {}))
    for room in auth.get("join", []):
        await done(sio.enter_room(sid, room))
    if "rejoin" in auth:
        seen["verdicts"].append((await done(manager.rejoin(sid, auth["rejoin"]))).reason)
        await done(sio.emit("welcome", sid, to=auth["rejoin"]))
    if auth.get("fail") == "connect":
        raise RuntimeError("the database is down")
    if auth.get("fail") == "disconnect":
        failing.add(sid)
    if auth.get("refuse") or os.environ.get("REFUSE"):
        # Long enough for a list or a replay to arrive, if it were sent.
        await done(sio.sleep(0.5))
        return False
    return True


@on("disconnect")
async def disconnect(sid, reason=None):
    if sid in failing:
        raise RuntimeError("the database is down")
    if sid in farewells:
        await done(sio.emit("said", "farewell", to=farewells.pop(sid)))
    if "tabs" in sio.rooms(sid):
        seen["tabs"].append([await done(manager.count("tabs")), len(await done(manager.clients("tabs")))])
    if "tidy" in sio.rooms(sid):
        await done(sio.leave_room(sid, "tidy"))
        await done(sio.emit("said", "left", to="tidy"))


@on("connect", "/plain")
async def connect_without_auth(sid, environ):
    pass


@on("do")
async def do(sid, method, *args):
    try:
        result = await done((globals().get(method) or getattr(manager, method))(*(sid if arg == "me" else arg for arg in args)))
    except roomcast.IncompleteError as error:
        return {"missing": error.missing, "partial": error.partial, "text": str(error)}
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return plain(result)


def plain(value):
    if isinstance(value, list):
        return [plain(item) for item in value]
    return dataclasses.asdict(value) if dataclasses.is_dataclass(value) else value


def get(name):
    return plain(seen[name])


async def say(room, values, skip=None):
    for value in values:
        await done(sio.emit("said", value, to=room, skip_sid=skip))


async def say_and_flush(timeout):
    """Returns the servers that have not confirmed the message."""
    await say("lobby", [1])
    try:
        await done(manager.flush(timeout))
    except roomcast.LostError as error:
        return error.missing


async def say_stop_and_flush(count):
    """Prints the servers that each flush names, because the stop closes all clients."""
    await say("lobby", [1])
    await done(manager.stop())
    missing = []
    for _ in range(count):
        try:
            await done(manager.flush(5))
        except roomcast.LostError as error:
            missing.append(error.missing)
    print("missing:", missing, flush=True)


async def say_numbers(room, texts):
    await say(room, [float(text) for text in texts])


async def flood(room, count, size):
    for number in range(count):
        await done(sio.emit("large", (number, "x" * size), to=room))


async def rejoin_since(sid, room, since):
    return await done(manager.rejoin(sid, room, since=since))


async def rejoin_tuple(sid, rooms, is_in_list=False):
    return await done(manager.rejoin(sid, [tuple(rooms)] if is_in_list else tuple(rooms)))


async def say_to_tuple(room, values):
    await say([tuple(room)], values)


@on("rejoin", "/plain")
async def rejoin_in_namespace(sid, room, namespace=None):
    await done(manager.rejoin(sid, room, namespace))
    return room in sio.rooms(sid, "/plain")


def set_evaluated(sid, expression):
    manager.set_data(sid, eval(expression))


async def show(expression):
    """JavaScript would change the values."""
    return repr(await done(eval(expression)))


manager.on_server_event("part")(lambda _, data: seen["parts"].append(data[0]))
manager.on_server_event("evaluate")(lambda _, expression: eval(expression))


async def count_briefly(room):
    return await done(manager.count(room, timeout=0.5))


async def watch(room, key):
    watches["list"] = await done(manager.watch_presence(room, seen["changes"].extend, key=key))
    watches["count"] = await done(manager.watch_presence_count(room, seen["counts"].append))
    return watched()


def watched():
    return [{key: [client.sid for client in clients] for key, clients in watches["list"].entries.items()}, watches["count"].count]


def unwatch():
    for watch in watches.values():
        watch.close()


def block(path):
    """Blocks the event loop while a file exists."""
    print("blocked")
    while os.path.exists(path):
        time.sleep(0.05)


async def time_out(sid):
    """Ends a session as a ping timeout does, while its transport still writes."""
    await done(sio.eio.sockets[manager.eio_sid_from_sid(sid, "/")].close(wait=False))


async def stop_while_talking():
    """Emits numbers until after the server has stopped, and prints how many."""

    async def talk():
        number = 0
        while number < 20 or not stopped:
            await done(sio.emit("said", number, to="talk"))
            number += 1
            await done(sio.sleep(0.002))
        print(f"said {number} numbers")

    async def stop():
        await done(manager.stop())
        stopped.append(True)

    stopped = []
    for task in [talk, stop]:
        sio.start_background_task(task if IS_ASYNC else functools.partial(run, task))


def fork():
    if os.fork() == 0:
        time.sleep(120)
        os._exit(0)
    return os.getpid()


async def begin_job(sid, room, path):
    """Joins the room after others have used up the budget for announcements, and starts the worker with a file."""
    for name in [f"{room} a", f"{room} b", room]:
        await done(sio.enter_room(sid, name))
    open(path, "w").close()


async def finish_job(sid, room, path):
    print("waits for", room, flush=True)
    while not os.path.exists(path):
        time.sleep(0.0001)
    await done(sio.emit("result", room, to=room))
    await done(manager.emit_to_servers("job done", [sid, room]))


async def end_job(sid, room):
    if manager.is_connected(sid, "/"):
        await done(sio.leave_room(sid, room))
        await done(sio.emit("result", "end", to=sid))


manager.on_server_event("admit")(lambda _, data: admit(*data) if IS_ASYNC else run(admit, *data))
manager.on_server_event("mute")(lambda _, data: mute(*data) if IS_ASYNC else run(mute, *data))
manager.on_server_event("job done")(lambda _, data: end_job(*data) if IS_ASYNC else run(end_job, *data))


async def invite(sid, room, other_room, filler=0):
    await say(room, [f"before {room}"])
    await done(manager.emit_to_servers("admit", [sid, room, other_room]))
    await say(room, [f"first {room}"])
    await say(room, ["excepted"], skip=sid)
    await flood(room, filler, 1 << 19)
    await say([room, other_room], [f"second {room}"])
    await done(manager.flush(30))


async def admit(sid, room, other_room):
    if manager.is_connected(sid, "/"):
        await say(room, ["own"])
        for name in [room, other_room]:
            await done(sio.enter_room(sid, name))


async def mute(sid, room):
    if manager.is_connected(sid, "/"):
        await done(sio.leave_room(sid, room))
        await done(sio.sleep(1.5))
        await done(sio.enter_room(sid, room))


async def mute_and_say(sid, room):
    await done(manager.emit_to_servers("mute", [sid, room]))
    await done(sio.sleep(0.3))
    await say(room, ["muted"])


async def send_notes(count):
    for number in range(count):
        await done(manager.emit_to_servers("note", number))


@manager.on_cluster_event
def on_cluster_event(event):
    seen["cluster"].append(event)
    if event.type == "join":
        return greet() if IS_ASYNC else run(greet)


async def greet():
    await done(manager.emit_to_servers("note", "greeting"))
    if os.environ.get("ASK_ON_JOIN"):
        seen["answers"].append(await done(manager.call_servers("divide", [1, 2], timeout=600)))


@manager.on_server_event("cancel")
def cancel(server, data):
    raise asyncio.CancelledError


if IS_ASYNC:

    @manager.on_server_event("note")
    async def note(server, data):
        await asyncio.sleep(0.05 if data == 0 else 0)
        seen["notes"].append([server, data])
else:

    @manager.on_server_event("note")
    def note(server, data):
        sio.sleep(0.05 if data == 0 else 0)
        seen["notes"].append([server, data])


@manager.on_server_event("divide")
def divide(server, numbers):
    return numbers[0] / numbers[1]
