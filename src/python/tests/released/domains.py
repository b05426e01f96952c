"""A program that passes the settings for failure domains, and reads them in the status."""

import asyncio
import json
import os
import urllib.request

import roomcast
import socketio

PORT = int(os.environ["PORT"])


def settings(cluster, status_port):
    """Both clusters share the secret and a range of ports."""
    os.environ.update(ROOMCAST_ALL_CLUSTERS="chat,game", ROOMCAST_STATUS=f"127.0.0.1:{status_port}", ROOMCAST_APP_PROBE="none")
    ports = f"127.0.0.1:{PORT}-{PORT + 1}"
    return {"cluster": cluster, "id": cluster, "secret": "5e" * 32, "listen": ports, "seeds": ports, "handle_shutdown": False}


def check_status(port, server, domain):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/status", timeout=60) as response:
        status = json.load(response)
    assert [(it["name"], it["servers"]) for it in status["domains"]] == [(domain, [server])]
    assert [member["failure_domain"] for member in status["members"]] == [domain]
    assert (status["fenced"], status["failure_domains"]) == (False, 1)
    assert isinstance(status["notes"], list)


async def play():
    game = roomcast.AsyncManager(failure_domain="zone b", batch_writes=True, **settings("game", PORT + 3))
    socketio.AsyncServer(async_mode="asgi", client_manager=game)
    await game.start()
    await asyncio.to_thread(check_status, PORT + 3, "game", "zone b")
    await game.stop()


chat = roomcast.Manager(failure_domain="zone a", batch_writes=False, **settings("chat", PORT + 2))
socketio.Server(async_mode="threading", client_manager=chat)
chat.start()
check_status(PORT + 2, "chat", "zone a")
asyncio.run(play())
chat.stop()
