"""Starts the programs in `released`, with today's package or with the released one."""

import os
from pathlib import Path

import roomcast
from harness import TESTS, js_clients, python, serve, until

RELEASED = TESTS / "released"
TODAY = Path(roomcast.__file__).resolve().parents[1]
CHAT_SERVERS = {
    "asyncio": ["uvicorn", "chat_asgi:app"],
    "threads": ["gunicorn", "chat_flask:app", "--threads=100", "--graceful-timeout=120"],
    "uvicorn-worker": ["gunicorn", "chat_asgi:app", "--worker-class=uvicorn_worker.UvicornWorker", "--graceful-timeout=120"],
}


def environment(package=TODAY, **variables):
    """`package` is the folder from which a process imports roomcast."""
    return {"PYTHONPATH": os.pathsep.join(map(str, [package, RELEASED])), **variables}


def start_chat(*servers):
    """Starts the cluster `chat` from pairs of a kind and a package. Each server has a `client` in the lobby."""
    started = [serve(*CHAT_SERVERS[kind], env=environment(package, ROOMCAST_CLUSTER="chat"), wait=False) for kind, package in servers]
    for server, (kind, package) in zip(started, servers, strict=True):
        server.package = package
        server.client = connect(server.wait_until_listening(), kind)
        about = server.client.call("about")
        assert about["package"] == str(package / "roomcast")
        server.id = about["members"][0]["id"]
    for server in started:
        until(lambda server=server: server.client.call("count", "lobby") == len(started), "a client on each server")
    return started


def connect(server, user, **options):
    return js_clients(server.url, auth={"user": user}, transports=["websocket"], **options)[0]


def check_job(program, package, servers):
    """Runs a job, and checks that all its messages arrive once and in order."""
    event = os.urandom(4).hex()
    job = python("-m", program, event, env=environment(package))
    assert job.wait() == 0
    assert f"flushed with {package / 'roomcast'}\n" in job.output
    for client in (server.client for server in servers):
        until(lambda client=client: len(client.received(event)) >= 10, lambda client=client: client.events)
        assert client.received(event) == list(range(10))
        until(lambda client=client: event in [text for _, text in client.call("about")["notes"]], "the job's server event")


def check_client(program, package, first, second):
    """Runs a Python client that moves from one server to another, and checks its replay and its presence list."""
    client = python("-m", program, first.url, second.url, env=environment(package))
    assert client.wait() == 0
    assert f"kept up with {package / 'roomcast'}\n" in client.output
