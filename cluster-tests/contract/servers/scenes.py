"""The server of `features.py`, with the presence events of `test_presence_vectors.py`."""

from features import app, done, manager, on, plain, sio

__all__ = ["app"]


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
