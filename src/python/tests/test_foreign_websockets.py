"""An idle WebSocket of the application, as for hot reload, neither delays the exit nor prevents the drain."""

import contextlib
import os
import signal
import threading
import time

import pytest
import websocket
from harness import DEADLINE_SECONDS, WebServer, at_end, cluster_name, js_clients, until
from web_servers import ask, begin_request, complaints, finish_request, start

pytestmark = pytest.mark.slow

CLUSTER = cluster_name("foreign")
# Any wait of roomcast for that WebSocket would outlast the test.
PATIENT = {"ROOMCAST_DRAIN_TIMEOUT": "5min"}
# Far below the limits of roomcast, with a margin for a busy machine.
EXIT_SECONDS = 10


@pytest.fixture
def witness() -> WebServer:
    """A worker that stays in the cluster, and warns if another one ends without its drain."""
    return start("uvicorn", workers=1, cluster=CLUSTER)


def open_foreign(server: WebServer) -> None:
    """Like a browser, this client responds to a close frame."""
    client = websocket.create_connection(f"ws://127.0.0.1:{server.port}/foreign", DEADLINE_SECONDS)
    at_end(client.shutdown)

    def read() -> None:
        with contextlib.suppress(websocket.WebSocketException, OSError):
            client.recv()
        client.shutdown()

    threading.Thread(target=read, daemon=True).start()


def wait_for_members(witness: WebServer, count: int) -> None:
    until(lambda: len(ask(witness, witness.pids[0])["members"]) == count, lambda: ask(witness, witness.pids[0]))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "Ctrl-C"])
@pytest.mark.parametrize(
    ("name", "args"),
    [pytest.param(name, [], id=name) for name in ["uvicorn", "granian", "sanic", "tornado", "flask-run", "werkzeug"]]
    # These wait for the WebSocket themselves. gunicorn then kills its worker.
    + [pytest.param(name, ["--graceful-timeout", "4"], id=name) for name in ["hypercorn", "threads", "gevent"]],
)
def test_a_web_server_drains_and_ends_in_time(witness: WebServer, name: str, args: list[str], number: signal.Signals) -> None:
    server = start(name, *args, workers=1, cluster=CLUSTER, env=PATIENT)
    [client] = js_clients(server.url, transports=["websocket"])
    open_foreign(server)
    wait_for_members(witness, 2)
    began = time.monotonic()
    # gunicorn's worker with threads can deadlock in its own handler if the master's signal follows a terminal's.
    reaches_all = number == signal.SIGINT and name != "threads"
    (os.killpg if reaches_all else os.kill)(server.pid, number)
    server.wait()
    assert time.monotonic() - began < EXIT_SECONDS
    assert number == signal.SIGINT or f"disconnected {client.sid}" in server.output
    wait_for_members(witness, 1)
    assert complaints(witness) == []


def test_aiohttp_sends_the_clients_away_and_drains_after_its_own_wait(witness: WebServer) -> None:
    server = start("aiohttp", workers=1, cluster=CLUSTER, env={**PATIENT, "SHUTDOWN_TIMEOUT": "1"})
    [client] = js_clients(server.url, transports=["websocket"])
    open_foreign(server)
    wait_for_members(witness, 2)
    began = time.monotonic()
    server.signal()
    assert server.wait() == 0
    assert time.monotonic() - began < EXIT_SECONDS
    assert f"disconnected {client.sid}" in server.output
    wait_for_members(witness, 1)
    assert complaints(witness) == []


@pytest.mark.parametrize("name", ["threads", "gevent"])
def test_a_request_of_gunicorn_that_outlasts_the_drain_still_emits(witness: WebServer, name: str) -> None:
    server = start(name, "--graceful-timeout", "20", workers=1, cluster=CLUSTER, env=PATIENT)
    [client] = js_clients(witness.url)
    wait_for_members(witness, 2)
    request, link = begin_request(server, server.pids[0])
    server.signal()
    wait_for_members(witness, 1)
    finish_request(request)
    assert link.getresponse().status == 200
    until(lambda: client.received("said") == [request], lambda: client.events)
    assert server.wait() == 0
    assert complaints(server) + complaints(witness) == []
