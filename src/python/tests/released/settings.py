"""A program that passes every setting, starts and stops its managers itself, and runs the command."""

import asyncio
import json
import logging
import os
import queue
import subprocess
import sys

import roomcast
import socketio

PORT = int(os.environ["PORT"])
STATUS = f"127.0.0.1:{PORT + 2}"


def command(*args, **env):
    return subprocess.run([sys.executable, "-m", "roomcast", *args], env={**os.environ, **env}, capture_output=True, text=True, timeout=60)


def settings(id, port):
    return {
        "cluster": "settings",
        "secret": SECRET,
        "also_accept": ["5e" * 32],
        "seeds": [f"127.0.0.1:{PORT}"],
        "listen": f"127.0.0.1:{port}",
        "advertise": f"127.0.0.1:{port}",
        "id": id,
        "memory_bytes": "64MiB",
        "client_memory_bytes": 1 << 24,
        "max_frame_bytes": "16MiB",
        "queue_bytes": 1 << 24,
        "keep_missed": False,
        "callback_timeout": 30,
        "find_workers": False,
        "handle_shutdown": False,
    }


def fails_to_start(call):
    try:
        call()
    except roomcast.StartError as error:
        return str(error)
    sys.exit("no StartError")


async def visit():
    manager = roomcast.AsyncManager(**settings("b", PORT + 1))
    socketio.AsyncServer(async_mode="asgi", client_manager=manager)
    await manager.start()
    while roomcast.Member("a", f"127.0.0.1:{PORT}", "live") not in manager.members():
        await asyncio.sleep(0.02)
    assert manager.members()[0].id == "b"
    assert await manager.call_servers("note", "from b", timeout=60) == {"a": "noted"}
    await manager.stop()
    assert manager.members() == []


logging.getLogger("roomcast").setLevel(logging.WARNING)
assert isinstance(roomcast.__version__, str)
assert roomcast.Verdict() and not roomcast.Verdict("expired")
assert roomcast.client.CONTENT_TYPE.startswith("text/javascript")
assert all(name in text for name in ["keepUp", "listPresence"] for text in [roomcast.client.MODULE, roomcast.client.SCRIPT])
assert "secret" in fails_to_start(lambda: roomcast.Manager(write_only=True, secret="short").emit("said"))
assert "ROOMCAST_SEEDS" in fails_to_start(lambda: roomcast.Manager(write_only=True).emit("said"))
assert command("no-such-command").returncode == 2
SECRET = command("keygen").stdout.strip()

notes = queue.Queue()
events = queue.Queue()
os.environ.update(ROOMCAST_STATUS=STATUS, ROOMCAST_APP_PROBE="none")
manager = roomcast.Manager(**settings("a", PORT))
socketio.Server(async_mode="threading", client_manager=manager)
manager.on_cluster_event(events.put)


@manager.on_server_event("note", namespace="/")
def note(server, data):
    notes.put(data)
    return "noted"


assert manager.members() == []
manager.start()
del os.environ["ROOMCAST_STATUS"]
assert [server["id"] for server in json.loads(command("status", STATUS, "--json").stdout)["servers"]] == ["a"]

asyncio.run(visit())
assert notes.get(timeout=60) == "from b"
assert events.get(timeout=60) == roomcast.ClusterEvent("join", "b", address=f"127.0.0.1:{PORT + 1}")
while (event := events.get(timeout=60)).type != "leave":
    assert event.server == "b"

where = ["--cluster", "settings", "--seed", f"127.0.0.1:{PORT}"]
assert command("emit", *where, "--servers", "note", '"from the command"', ROOMCAST_SECRET=SECRET).returncode == 0
assert notes.get(timeout=60) == "from the command"

job = roomcast.Manager(write_only=True, cluster="settings", secret=SECRET, seeds=f"127.0.0.1:{PORT}", serializer="default", json=json)
job.start()
job.emit_to_servers("note", "from a job")
job.stop()
assert notes.get(timeout=60) == "from a job"
manager.stop()
assert manager.members() == []
