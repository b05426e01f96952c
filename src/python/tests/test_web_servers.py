"""Runs every web server in the table of `docs/python-servers.md` through the same scenes."""

import contextlib
import json
import re
import secrets
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError

import pytest
import websocket
from harness import DEADLINE_SECONDS, REPOSITORY, cluster_name, free_port, js_clients, until
from web_servers import SETUPS, complaints, slow, start

CLUSTER = cluster_name("scenes")
TABLE = {
    "uvicorn": ["uvicorn", "fastapi", "django"],
    "gunicorn": ["threads", "threads-preload", "gevent", "gevent-preload", "uvicorn-worker", "uvicorn-worker-preload"],
    "Hypercorn": ["hypercorn"],
    "Granian": ["granian"],
    "Daphne": ["daphne"],
    "aiohttp": ["aiohttp"],
    "Sanic": ["sanic"],
    "Tornado": ["tornado"],
    "uWSGI": ["uwsgi"],
    "Werkzeug": ["flask-run", "werkzeug"],
    "gevent": ["gevent-run"],
    "eventlet": ["eventlet-run"],
}
QUICK = ["werkzeug"]


@pytest.fixture(params=[pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for row in TABLE.values() for name in row])
def name(request):
    return request.param


@pytest.fixture
def witness(tmp_path, monkeypatch):
    """A worker that stays in the cluster."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return start("uvicorn", workers=1, cluster=CLUSTER)


def has_workers(name):
    return name in SETUPS or name == "uwsgi"


def connect(name, server, count=1):
    """With threads, uWSGI has no WebSockets. Other clients make one request, so that they reach only one worker."""
    return js_clients(server.url, count, transports=["polling" if name == "uwsgi" else "websocket"])


def visit(server, action, text="-"):
    return json.loads(server.get(f"/app/{action}/{text}"))


def say_on_each_worker(server):
    """Returns the texts, and the number of members that each worker lists after its emit."""
    texts = []
    members = {}

    def say():
        text = secrets.token_hex(4)
        texts.append(text)
        state = visit(server, "say", text)
        members[state["pid"]] = len(state["members"])

    def has_all():
        # One connection at a time would mostly reach the same worker.
        with ThreadPoolExecutor() as pool:
            for saying in [pool.submit(say) for _ in range(4)]:
                saying.result()
        return len(members) == len(server.pids)

    until(has_all, lambda: members)
    return texts, list(members.values())


def test_the_table_has_the_web_servers_of_the_manual():
    section = (REPOSITORY / "docs/python-servers.md").read_text().partition("## Supported web servers")[2].partition("\n## ")[0]
    assert re.findall(r"^\| (\w+)", section, re.MULTILINE)[1:] == list(TABLE)


def test_an_emit_before_the_first_client_arrives_and_joins(name, witness):
    server = start(name, workers=1, cluster=CLUSTER)
    [client] = js_clients(witness.url)
    assert visit(server, "say", name)["members"][0]["state"] == "live"
    until(lambda: client.received("said") == [name], lambda: client.events)
    server.signal()
    server.wait()
    assert complaints(server) == []


@pytest.mark.parametrize("web_server", slow(*(row[0] for row in TABLE.values() if row != ["uwsgi"])))
def test_the_control_frames_of_a_websocket_are_answered(web_server):
    server = start(web_server, workers=1)
    url = f"ws://127.0.0.1:{server.port}/socket.io/?EIO=4&transport=websocket"
    with contextlib.closing(websocket.create_connection(url, DEADLINE_SECONDS)) as client:
        client.recv()
        client.send("40")
        sid = json.loads(client.recv()[2:])["sid"]
        client.ping("probe")
        assert client.recv_data(control_frame=True) == (websocket.ABNF.OPCODE_PONG, b"probe")
    server.wait_for(f"disconnected {sid}")
    assert "TypeError" not in server.output


@pytest.mark.slow
def test_eventlet_without_monkey_patching_logs_the_remedy():
    server = start("werkzeug", workers=1, env={"ASYNC_MODE": "eventlet"})
    with pytest.raises(HTTPError, match="500"):
        server.get("/socket.io/?EIO=4&transport=polling")
    server.wait_for("roomcast cannot start: eventlet works only after")


def test_a_second_port_neither_mixes_applications_nor_splits_workers(name):
    shared = {"SECOND_PORT": free_port()}
    servers = [start(name, workers=2 if has_workers(name) else 1, env=shared), start(name, workers=1, env=shared)]
    clients = [connect(name, server)[0] for server in servers]
    said = [say_on_each_worker(server) for server in servers]
    for server, client, (texts, members) in zip(servers, clients, said, strict=True):
        assert max(members) <= len(server.pids)
        until(lambda client=client, texts=texts: len(client.received("said")) >= len(texts), lambda client=client: client.events)
        assert sorted(client.received("said")) == sorted(texts)
        assert complaints(server) == []


@pytest.mark.parametrize("has_client", [False, True], ids=["cold", "warm"])
def test_a_forked_child_emits_as_a_job_and_inherits_nothing(name, has_client, witness):
    server = start(name, workers=1, cluster=CLUSTER)
    clients = js_clients(witness.url) + (connect(name, server) if has_client else [])
    visit(server, "fork", name)
    server.wait_for("the child has emitted")
    assert "inherited []" in server.output
    until(lambda: all(client.received("said") == [name] for client in clients), lambda: clients)
    # If the child were a server, the witness would report its death.
    server.signal()
    server.wait()
    until(lambda: len(visit(witness, "state")["members"]) == 1, lambda: visit(witness, "state"))
    assert complaints(server) + complaints(witness) == []


def test_sigterm_sends_the_clients_away_and_leaves_the_cluster(name, witness):
    server = start(name, workers=1, cluster=CLUSTER, env={"SECOND_PORT": free_port()})
    clients = connect(name, server, 3)
    server.signal()
    until(lambda: not any(client.connected for client in clients), lambda: clients)
    server.wait()
    assert "batch of 3 after 0" in server.output
    assert all(f"disconnected {client.sid}" in server.output for client in clients)
    assert {reason for client in clients for reason in client.disconnects} <= {"transport close", "transport error"}
    until(lambda: len(visit(witness, "state")["members"]) == 1, lambda: visit(witness, "state"))
    assert complaints(server) + complaints(witness) == []
