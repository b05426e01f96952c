"""The status port of several workers with one address."""

import json
import os
import re
import signal
import socket
import sys
import urllib.error
import urllib.request

import pytest
from harness import DEADLINE_SECONDS, free_port, js_clients, serve, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only on Linux does the port stay open without a gap")
WORKERS = 3


class Status:
    def __init__(self):
        self.address = f"127.0.0.1:{free_port()}"

    def get(self, route):
        try:
            response = urllib.request.urlopen(f"http://{self.address}/{route}", timeout=DEADLINE_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    def by_worker(self, name):
        return {id: float(value) for id, value in re.findall(rf'^roomcast_{name}{{worker="(.*)"}} (.*)$', self.get("metrics")[1], re.M)}

    def cluster(self):
        return json.loads(self.get("cluster")[1])

    def is_open(self):
        host, port = self.address.split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def until_ready(self):
        """Returns the ids of the workers once all are ready."""

        def ready():
            ids = {id for id, value in self.by_worker("ready").items() if value}
            return len(ids) == WORKERS and ids == {it["id"] for it in self.cluster()["servers"] if it["state"] == "ready"} and ids

        return until(ready, self.cluster)


@pytest.fixture(scope="module")
def status():
    return Status()


@pytest.fixture(scope="module")
def server(status):
    # uvicorn notices a killed worker only after the timeout of a ping that it has just sent.
    server = serve(
        "uvicorn", "status_asgi:app", "--timeout-worker-healthcheck=20", workers=WORKERS, env={"ROOMCAST_STATUS": status.address}
    )
    server.wait_for("Application startup complete", WORKERS)
    until(status.is_open)
    return server


def test_the_metrics_and_the_cluster_report_have_each_worker(server, status):
    ids = status.until_ready()
    page = status.get("metrics")[1]
    for comment in ("HELP", "TYPE"):
        names = re.findall(rf"^# {comment} (\S+)", page, re.M)
        assert len(names) == len(set(names)) > 0
    assert {re.match(r'\w+{worker="([^"]+)"', line)[1] for line in page.splitlines() if not line.startswith("#")} == ids
    assert [status.get(route) for route in ("startupz", "livez", "readyz")] == [(200, "ok")] * 3


def test_a_blocked_event_loop_shows_and_leaves_the_others_ready(server, status, tmp_path):
    status.until_ready()
    [client] = js_clients(server.url, transports=["websocket"])
    client.emit("block", str(tmp_path / "go"))
    try:
        [blocked] = until(lambda: [id for id, value in status.by_worker("ready").items() if not value])

        def is_reported():
            report = status.cluster()
            [own] = [it for it in report["servers"] if it["id"] == blocked]
            return own["state"] == "not_ready" and "event loop" in own["why_not_ready"] and not report["healthy"]

        until(is_reported, status.cluster)
        until(lambda: [id for id, value in status.by_worker("live").items() if not value] == [blocked])
        assert [status.get(route) for route in ("livez", "readyz")] == [(200, "ok")] * 2
    finally:
        (tmp_path / "go").touch()
    assert blocked in status.until_ready()


def test_the_port_stays_ready_while_a_killed_worker_is_replaced(server, status):
    before = status.until_ready()
    [client] = js_clients(server.url, transports=["websocket"])
    pid = client.call("pid")
    os.kill(pid, signal.SIGKILL)
    until(lambda: not client.connected)

    def is_replaced():
        assert status.get("readyz") == (200, "ok")
        return set(status.by_worker("ready")) - before

    until(is_replaced)
    assert len(status.until_ready() & before) == WORKERS - 1


def test_a_port_of_an_unrelated_process_is_an_error():
    with socket.create_server(("127.0.0.1", free_port())) as unrelated:
        address = f"127.0.0.1:{unrelated.getsockname()[1]}"
        server = serve("uvicorn", "status_asgi:app", workers=2, env={"ROOMCAST_STATUS": address}, wait=False)
        server.wait_for(f"cannot serve the status on ROOMCAST_STATUS={address}: Address already in use")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["granian", "hypercorn"])
def test_a_manager_that_starts_with_the_application_is_ready_without_a_request(kind):
    status = Status()
    serve(kind, "status_asgi:starting_app", env={"ROOMCAST_STATUS": status.address})
    until(lambda: status.is_open() and status.get("readyz")[0] == 200, "readiness")
