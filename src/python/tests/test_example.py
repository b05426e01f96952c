"""`examples/python` with two workers and the command of its Dockerfile, on ports as in its manifests."""

import base64
import hashlib
import json
import os
import re
import sys
import urllib.error
import urllib.request

import pytest
from features import verdicts
from harness import DEADLINE_SECONDS, REPOSITORY, WebServer, free_port, js_clients, until

pytestmark = pytest.mark.slow
EXAMPLE = REPOSITORY / "examples/python"


class Pod(WebServer):
    def __init__(self):
        entrypoint = (EXAMPLE / "Dockerfile").read_text().partition("\nENTRYPOINT")[2]
        _, *args = json.loads(entrypoint.replace("\\\n", ""))
        port = free_port()
        self.status_port = free_port()
        self.udp_port = free_port(2)
        env = {
            "WEB_CONCURRENCY": 2,
            "UVICORN_PORT": port,
            "POD_NAME": "chat",
            "ROOMCAST_SECRET": os.urandom(32).hex(),
            "ROOMCAST_LISTEN": f"127.0.0.1:{self.udp_port}-{self.udp_port + 1}",
            "ROOMCAST_SEEDS": f"127.0.0.1:{self.udp_port}-{self.udp_port + 1}",
            "ROOMCAST_STATUS": f"127.0.0.1:{self.status_port}",
        }
        super().__init__(sys.executable, *args, "--host=127.0.0.1", f"--app-dir={EXAMPLE}", port=port, env=env)
        self.wait_until_listening()
        until(lambda: self.metric("ready") == {"chat": 1, f"chat.{self.udp_port + 1}": 1}, lambda: self.metric("ready"))

    def metric(self, name):
        """The value of each worker."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.status_port}/metrics", timeout=DEADLINE_SECONDS) as response:
                page = response.read().decode()
        except OSError:
            return {}
        return {worker: float(value) for worker, value in re.findall(rf'^roomcast_{name}{{worker="(.*?)"}} (\S+)', page, re.M)}

    def post(self, body):
        request = urllib.request.Request(f"{self.url}/messages", json.dumps(body).encode(), {"Content-Type": "application/json"})
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_SECONDS) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def join(self, name, **options):
        return js_clients(self.url, auth={"name": name}, replay=True, presence="people", **options)[0]


def people(client):
    """The newest presence list of the lobby."""
    return dict(client.received("list")).get("lobby")


def test_the_chat_spans_two_workers():
    pod = Pod()
    ann = pod.join("ann", transports=["websocket"])
    bob = pod.join("bob", transports=["websocket"])

    def are_apart():
        # The kernel picks the worker that accepts a connection.
        bob.leave()
        until(lambda: sum(pod.metric("clients").values()) == 1)
        bob.reconnect(pod.url)
        until(lambda: sum(pod.metric("clients").values()) == 2)
        return list(pod.metric("clients").values()) == [1, 1]

    until(are_apart, "each worker has a client")
    eve = pod.join("eve", transports=["polling"])
    clients = [ann, bob, eve]
    until(lambda: all(people(client) == {"ann": 1, "bob": 1, "eve": 1} for client in clients), lambda: list(map(people, clients)))
    assert json.loads(pod.get("/people")) == ["ann", "bob", "eve"]

    def expect(*said):
        until(lambda: all(client.received("said") == list(said) for client in clients), lambda: [it.received("said") for it in clients])

    ann.call("say", {"not": "a text"})
    ann.call("say")
    ann.call("say", "x" * 1001)
    expect("x" * 1000)
    assert [pod.post(body) for body in [{}, {"text": 7}, {"text": "x" * 1001}, {"text": "posted"}]] == [422, 422, 422, 204]
    expect("x" * 1000, "posted")

    bob.leave()
    until(lambda: people(ann) == {"ann": 1, "eve": 1}, lambda: people(ann))
    eve.call("say", "missed")
    until(lambda: "missed" in ann.received("said"))
    bob.events = [event for event in bob.events if event[0] == "said"]
    bob.reconnect(pod.url)
    expect("x" * 1000, "posted", "missed")
    assert until(lambda: verdicts(bob, "lobby")) == [None]

    for auth in [{}, {"name": 7}, {"name": "x" * 41}, {"name": "\ud800"}]:
        [refused] = js_clients(pod.url, auth=auth, wait=False)
        assert until(lambda refused=refused: refused.errors) == ["expected a name of 1 to 40 printable characters"]

    page = pod.get("/")
    official, own = re.findall(r'<script src="(.*?)"', page)
    assert "listPresence" in pod.get(own)
    installed = REPOSITORY / "cluster-tests/js/node_modules/socket.io-client"
    version, file = re.search(r"socket\.io-client@(.*?)/(.*)", official).groups()
    assert version == json.loads((installed / "package.json").read_text())["version"]
    # Browsers refuse a script whose digest differs.
    assert f'"sha384-{base64.b64encode(hashlib.sha384((installed / file).read_bytes()).digest()).decode()}"' in page

    pod.signal()
    assert pod.wait() == 0
    until(lambda: not any(client.connected for client in clients), lambda: clients)
    assert pod.tracebacks == []
