"""Tries an installed package on any platform: sends a message across two workers, and runs the command. Needs uvicorn and requests."""

import os
import queue
import socket
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import roomcast
import socketio

sio = socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.AsyncManager())
app = socketio.ASGIApp(sio)


@sio.event
async def worker(sid):
    return os.getpid()


@sio.event
async def say(sid, text):
    await sio.emit("said", text)


def main():
    assert Path(roomcast.__file__).resolve().is_relative_to(Path(sys.prefix).resolve()), f"{roomcast.__file__} is not installed"
    version = subprocess.check_output([Path(sysconfig.get_path("scripts"), "roomcast"), "--version"], text=True)
    assert version.split() == ["roomcast", roomcast.__version__], version

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = ["--app-dir", Path(__file__).parent, "--port", str(port), "--workers", "2", "--timeout-worker-healthcheck", "120"]
    with subprocess.Popen([sys.executable, "-m", "uvicorn", "installed:app", "--log-level", "warning", *options]) as server:
        clients = {}
        try:
            say_across_workers(f"http://127.0.0.1:{port}", clients)
        finally:
            for client in clients.values():
                client.eio.disconnect(abort=True)
            stop(server)
    print(f"{version.strip()} works in {sys.prefix}")


def stop(server):
    if sys.platform == "win32":
        # There, `terminate` kills only the supervisor, and its workers keep the environment's files open.
        subprocess.run(["taskkill", "/pid", str(server.pid), "/t", "/f"], check=False)
    server.terminate()


def say_across_workers(url, clients):
    said = queue.Queue()
    deadline = time.monotonic() + 120
    while len(clients) < 2:
        assert time.monotonic() < deadline, f"only {len(clients)} workers have answered"
        client = socketio.Client(reconnection=False, request_timeout=60, handle_sigint=False)
        client.on("said", said.put)
        try:
            client.connect(url, transports=["polling"], wait_timeout=60)
        except socketio.exceptions.ConnectionError:
            time.sleep(0.1)
            continue
        if clients.setdefault(client.call("worker"), client) is not client:
            client.eio.disconnect(abort=True)
    client.emit("say", "hello")
    assert [said.get(timeout=60) for _ in clients] == ["hello", "hello"]


if __name__ == "__main__":
    main()
