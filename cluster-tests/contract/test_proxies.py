"""Shutdowns and slow clients as applications are deployed: behind nginx, in all three languages, and on each Python web server."""

import collections
import contextlib
import http.client
import itertools
import os
import re
import signal
import threading
import time
from pathlib import Path

import pytest
from harness import DEADLINE_SECONDS, at_end, js_clients, stall, until
from languages import AUTH, PAIRS, SERVERS, metrics, needs_rust, start_servers
from nginx import needs_nginx, nginx
from web_servers import SETUPS, TRACED, UNPINNED, complaints, launch, slow
from web_servers import start as start_web_server

pytestmark = [needs_nginx, needs_rust]
QUICK = ["Rust", "Node.js", "asyncio"]
LANGUAGES = [*QUICK, *slow(*(name for name in SERVERS if name not in QUICK))]
# Each language is an owner once, and a forwarder once.
RING = list(itertools.pairwise([*QUICK, QUICK[0]]))
# uWSGI's threads have no WebSockets.
WEB_SERVERS = [name for name in [*SETUPS, *UNPINNED, *TRACED] if name not in ("uvicorn", "uwsgi") and "preload" not in name]
# The system's buffers hold the first backlog. Most of the second one is still in the server.
BACKLOGS = [pytest.param(5000, id="in the proxy"), pytest.param(90_000, id="in the server", marks=pytest.mark.slow)]
# Their first process has the port too. The number is that of the workers.
SUPERVISED = ["hypercorn", "hypercorn*2", "uvicorn*2", "sanic", "sanic*2"]
# These have one process. After the "+" is an unusual way to end: see the application.
SINGLE = ["gevent-run", "eventlet-run", "aiohttp", "aiohttp+unhandled", "tornado", "tornado+handler", "daphne"]
UWSGI = ["uwsgi*2", "uwsgi-hook*2", "uwsgi-gevent*2"]
MESSAGES = 100
# Longer than a forwarding server waits for its last upgrade.
LAG_SECONDS = 1.5
STALL_SECONDS = 0.7


def connect(url, **options):
    [client] = js_clients(url, **options)
    until(lambda: client.transport == "websocket" and ("auth" not in options or client.received("joined")), lambda: client)
    return client


def lag_through_shutdown(client, server):
    """The client keeps sending, and reads again only when the server has begun to close its connection."""
    server.signal()
    resume_at = time.monotonic() + LAG_SECONDS
    while time.monotonic() < resume_at:
        client.emit("typing")
        time.sleep(0.05)
    client.resume()
    assert_confirms(client, server)


def assert_confirms(client, server):
    until(lambda: client.emit("typing") or not client.connected, lambda: client)
    server.wait()
    assert "not confirmed" not in server.output


def fall_behind(url, owner, size):
    """Returns a paused client, and one that has all messages."""
    client = connect(url, auth=AUTH)
    author, witness = js_clients(f"http://{owner.address}", 2, auth=AUTH, transports=["websocket"])
    until(lambda: witness.received("joined") and author.received("joined"))
    client.pause()
    for number in range(MESSAGES):
        author.emit("say", "chat", f"{number:0{size}}")
    until(lambda: len(witness.received("other")) == MESSAGES, lambda: witness)
    return client, witness


def assert_lagging_client_gets_all(url, owner, ending, size):
    client, witness = fall_behind(url, owner, size)
    lag_through_shutdown(client, ending)
    assert_has_all(client, witness)


def assert_has_all(client, witness):
    # With threads, the author's events can overtake each other.
    assert [text[-9:] for text in client.received("other")] == [text[-9:] for text in witness.received("other")]
    assert client.disconnects == ["transport close"]


@pytest.mark.parametrize("size", BACKLOGS)
@pytest.mark.parametrize("name", LANGUAGES)
def test_a_lagging_client_gets_its_last_messages(name, size):
    [server] = start_servers(name, LOGS_INFO=1)
    assert_lagging_client_gets_all(nginx(server.address).url, server, server, size)


@pytest.mark.slow
@pytest.mark.parametrize("size", BACKLOGS)
@pytest.mark.parametrize("ending", ["owner", "forwarder"])
@pytest.mark.parametrize(("owner", "forwarder"), PAIRS)
def test_a_lagging_client_of_two_servers_gets_its_last_messages(owner, forwarder, ending, size):
    owner, forwarder = start_servers(owner, forwarder, LOGS_INFO=1)
    proxy = nginx(owner.address, via=forwarder.address)
    assert_lagging_client_gets_all(proxy.url, owner, owner if ending == "owner" else forwarder, size)


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "forwarder"), [*RING, *((name, "Node.js") for name in SERVERS if name not in QUICK)])
def test_an_ending_forwarder_waits_for_the_backlog_of_a_stalled_owner(owner, forwarder):
    owner, forwarder = start_servers(owner, forwarder, LOGS_INFO=1)
    client, witness = fall_behind(nginx(owner.address, via=forwarder.address).url, owner, 90_000)
    # Longer than the wait for the last upgrade, so the forwarder begins to close at its signal.
    time.sleep(LAG_SECONDS)
    stall(owner.pid)
    client.resume()
    forwarder.signal()
    time.sleep(STALL_SECONDS)
    assert client.connected
    os.kill(owner.pid, signal.SIGCONT)
    assert_confirms(client, forwarder)
    assert_has_all(client, witness)


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "forwarder"), RING)
def test_a_forwarder_reports_the_client_of_an_owner_that_stays_stalled(owner, forwarder):
    owner, forwarder = start_servers(owner, forwarder, LOGS_INFO=1, ROOMCAST_DRAIN_TIMEOUT="1s")
    client = connect(nginx(owner.address, via=forwarder.address).url, auth=AUTH)
    stall(owner.pid)
    forwarder.signal()
    until(lambda: not client.connected, lambda: client)
    os.kill(owner.pid, signal.SIGCONT)
    forwarder.wait()
    assert "not confirmed" in forwarder.output


@pytest.mark.parametrize("name", ["Rust", *slow("asyncio")])
def test_a_forwarder_ends_a_session_with_compression_and_an_id_that_needs_escaping(name):
    owner, forwarder = start_servers("Node.js", name, LOGS_INFO=1, COMPRESSES=1, ID_PREFIX="user's é:")
    client = connect(nginx(owner.address, via=forwarder.address).url, auth=AUTH)
    forwarder.signal()
    assert_confirms(client, forwarder)


@pytest.mark.parametrize("name", slow(*WEB_SERVERS))
def test_a_lagging_client_gets_its_last_messages_from_each_web_server(name):
    server = launch(name, workers=1)
    client = connect(nginx(f"127.0.0.1:{server.port}").url)
    client.pause()
    for _ in range(10):
        server.get("/app/fill/100000")
    lag_through_shutdown(client, server)
    assert len(client.received("said")) == 10
    assert complaints(server) == []


@pytest.mark.parametrize("name", slow(*SERVERS))
def test_a_stalled_client_is_evicted_and_does_not_keep_its_server(name):
    [server] = start_servers(name, ROOMCAST_CLIENT_MEMORY_BYTES="2MiB")
    client = connect(nginx(server.address).url, auth=AUTH)
    author = connect(f"http://{server.address}", auth=AUTH)
    client.pause()

    def is_evicted():
        author.emit("say", "chat", "x" * 90_000)
        client.emit("typing")
        return re.search(r"^roomcast_slow_clients_total\S* 1", metrics(server), re.MULTILINE)

    until(is_evicted)
    server.signal()
    server.wait()
    client.resume()
    until(lambda: not client.connected, lambda: client)


@pytest.mark.parametrize("name", slow("fastapi", *TRACED))
def test_a_mounted_application_drops_the_connection_of_an_evicted_client(name):
    server = launch(name, workers=1, client_memory_bytes="2MiB")
    client = connect(nginx(f"127.0.0.1:{server.port}").url)
    client.pause()
    until(lambda: server.get("/app/fill/1000000") and f"disconnected {client.sid}" in server.output)
    # The web server waits for all connections.
    server.signal()
    server.wait()
    assert [line for line in complaints(server) if "longest backlog" not in line] == []


def post(address):
    connection = http.client.HTTPConnection(address, timeout=DEADLINE_SECONDS)
    connection.request("POST", "/orders/new/1", "order")
    return contextlib.closing(connection)


def has_pending_signal(pid):
    return re.search(r"ShdPnd:\s0*[1-9a-f]", Path(f"/proc/{pid}/status").read_text())


def start(name):
    if name in QUICK:
        return start_servers(name)[0]
    name, _, workers = name.partition("*")
    name, _, ending = name.partition("+")
    server = start_web_server(name, workers=int(workers or 1), env={"ENDING": ending})
    server.address = f"127.0.0.1:{server.port}"
    return server


@pytest.mark.parametrize("name", [*QUICK, *slow("threads", "gevent", *SUPERVISED, "aiohttp", "daphne", "uwsgi", "uwsgi*2")])
def test_requests_in_the_accept_queue_get_a_response(name):
    server = start(name)
    workers = getattr(server, "pids", [server.pid])
    for worker in workers:
        stall(worker)
    # Daphne's queue holds no more.
    requests = [post(server.address) for _ in range(50 if name == "daphne" else 100)]
    server.signal()
    for worker in workers:
        if "uwsgi" in name:
            until(lambda worker=worker: has_pending_signal(worker), "the master's signal")
        else:
            os.kill(worker, signal.SIGTERM)
        os.kill(worker, signal.SIGCONT)
    for request in requests:
        with request as connection:
            assert connection.getresponse().status == (200 if name.startswith(("hypercorn", "uvicorn", "daphne")) else 404)
    server.wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "keeps_alive"),
    [
        *itertools.product([*QUICK, "threads", "gevent", "uvicorn-worker", *SUPERVISED, *SINGLE], [False, True]),
        # It closes each connection.
        *itertools.product(UWSGI, [False]),
    ],
)
def test_nginx_fails_no_request_in_a_shutdown(name, keeps_alive):
    [staying] = start_servers("Rust")
    statuses = collections.Counter()

    def keep_posting(port, stop):
        while not stop.is_set():
            with post(f"127.0.0.1:{port}") as connection:
                statuses[connection.getresponse().status] += 1

    for number in range(8):
        server = start(name)
        proxy = nginx(server.address, staying.address, keeps_alive=keeps_alive)
        options = {"transports": ["polling"]} if name in UWSGI else {}
        js_clients(f"http://{server.address}", **({"auth": AUTH} if name in QUICK else options))
        stop = threading.Event()
        at_end(stop.set)
        threads = [threading.Thread(target=keep_posting, args=[proxy.port, stop]) for _ in range(8)]
        for thread in threads:
            thread.start()
        goal = statuses.total() + 200
        until(lambda goal=goal: statuses.total() > goal, lambda: statuses)
        if name in SUPERVISED and number % 2:
            # As systemd does.
            os.killpg(server.pid, signal.SIGTERM)
        else:
            server.signal()
        server.wait()
        stop.set()
        for thread in threads:
            thread.join()
    assert set(statuses) <= {200, 404}, statuses
