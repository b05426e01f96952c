"""A worker that ends sends its clients away in batches, and leaves the cluster last."""

import contextlib
import http.client
import json
import os
import re
import secrets
import signal
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import websocket
from harness import APPS, DEADLINE_SECONDS, WebServer, cluster_name, free_port, js_clients, python_clients, serve, until
from puppets import MODES
from web_servers import (
    SETUPS,
    UWSGI,
    Link,
    PinnedClient,
    ask,
    begin_request,
    complaints,
    find_workers,
    finish_request,
    has_ended,
    launch,
    link_to,
    make_certificate,
    slow,
    start,
)

CLUSTER = cluster_name("ending")
QUICK = ["uvicorn"]
RECONNECTING = {"reconnection": True, "reconnectionDelay": 200, "reconnectionDelayMax": 500}
# These would cut running requests off. Each has the way in which its application ends.
ABRUPT = [("aiohttp", "unhandled"), ("tornado", "unhandled"), ("tornado", "handler"), ("daphne", "handler")]
ABRUPT += [("gevent-run", "unhandled"), ("eventlet-run", "unhandled")]
# These would too. Their ports stay open.
ACCEPTING = ["werkzeug", "sanic-embedded"]
PATIENT = {"ROOMCAST_DRAIN_TIMEOUT": "5min"}


@pytest.fixture(scope="module")
def witness():
    """A worker that stays in the cluster."""
    return start("uvicorn", workers=1, cluster=CLUSTER)


def assert_all_get_a_broadcast(server, clients):
    """Repeats it, because a client may not have noticed yet that its worker has gone."""

    def all_get_it():
        text = secrets.token_hex(4)
        connects = [client.connects for client in clients]
        if not all(client.connected for client in clients):
            return False
        server.get(f"/app/say/{text}")
        pairs = list(zip(clients, connects, strict=True))
        until(lambda: all(text in it.received("said") or len(it.disconnects) >= count for it, count in pairs), lambda: clients)
        return all(text in client.received("said") for client in clients)

    until(all_get_it, lambda: clients)


@pytest.mark.parametrize("name", [*QUICK, *slow(*(name for name in SETUPS if name not in [*QUICK, "fastapi"]))])
def test_sigterm_closes_clients_in_batches_and_running_requests_still_emit(witness, name):
    server = start(name, workers=1, cluster=CLUSTER, env=PATIENT if name == "tornado" else {})
    listener = PinnedClient(witness, witness.pids[0], witness.pids[0], "websocket")
    clients = js_clients(server.url, 40) + js_clients(server.url, 20, transports=["polling"])
    until(lambda: all(client.transport == "websocket" for client in clients[:40]), lambda: clients)
    request, link = begin_request(server, server.pids[0])
    server.signal()
    until(lambda: not any(client.connected for client in clients), lambda: clients)
    # After any other reason, clients do not reconnect.
    assert {reason for client in clients for reason in client.disconnects} <= {"transport close", "transport error"}
    server.wait_for("batch of", 2)
    batches = [(int(size), int(closed)) for size, closed in re.findall(r"batch of (\d+) after (\d+)", server.output)]
    assert [size for size, _ in batches] == [50, 10]
    assert batches[0][1] == 0
    assert batches[1][1] <= 50
    finish_request(request)
    assert link.getresponse().status == 200
    link.close()
    assert listener.said() == request
    server.wait()
    until(lambda: len(ask(witness, witness.pids[0])["members"]) == 1, lambda: ask(witness, witness.pids[0]))
    listener.close()
    assert all(f"disconnected {client.sid}" in server.output for client in clients)
    assert complaints(server) + complaints(witness) == []


def test_a_connect_packet_of_a_session_that_the_shutdown_has_closed_is_ignored():
    server = start("uvicorn", workers=1, env=PATIENT)
    url = f"ws://127.0.0.1:{server.port}/socket.io/?EIO=4&transport=websocket"
    with contextlib.closing(websocket.create_connection(url, timeout=DEADLINE_SECONDS)) as client:
        assert client.recv().startswith("0")
        server.signal()
        # The server has closed the session, and waits for the response to this last ping.
        assert client.recv() == "2"
        client.send("40")
        client.send("3")
        server.wait()
    assert complaints(server) == []


def start_joined(name, ending, variables):
    server = start(name, workers=1, cluster=CLUSTER, env={"ENDING": ending, **variables})
    server.get("/app/start/-")
    return server


def outlast_idle_connections(server):
    server.signal()
    until(lambda: not is_listening(server), "the end of the port")
    time.sleep(1)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "ending"), ABRUPT)
def test_a_running_request_finishes_and_an_idle_connection_keeps_no_worker(witness, name, ending):
    server = start_joined(name, ending, PATIENT)
    listener = PinnedClient(witness, witness.pids[0], witness.pids[0], "websocket")
    link_to(server, server.pids[0])
    js_clients(server.url, transports=["polling"])
    request, link = begin_request(server, server.pids[0])
    outlast_idle_connections(server)
    finish_request(request)
    assert link.getresponse().status == 200
    assert listener.said() == request
    server.wait()
    listener.close()
    assert complaints(server) + complaints(witness) == []


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("name", slow("gevent-run", "eventlet-run"))
def test_socketio_run_serves_its_accept_queue(name, has_tls, tmp_path):
    key, certificate = make_certificate(tmp_path)
    tls = ssl.create_default_context(cafile=certificate)
    files = {"KEY": key, "CERTIFICATE": certificate} if has_tls else {}
    server = launch(name, workers=1, env={"STALL_BEFORE_CLOSING": 1, **PATIENT, **files})
    running, waiting = (http.client.HTTPConnection("127.0.0.1", server.port, DEADLINE_SECONDS) for _ in range(2))

    def get(link, path):
        if has_tls:
            link.sock = tls.wrap_socket(link.sock, server_hostname="127.0.0.1")
        link.request("GET", path)
        response = link.getresponse()
        assert json.load(response)["pid"] == server.pid
        return response

    with contextlib.closing(running), contextlib.closing(waiting):
        running.connect()
        get(running, "/app/start/-")
        # It keeps the process running, however slow this test is.
        running.request("GET", f"/app/later/{server.pid}")
        server.wait_for("waiting for")
        server.signal()
        server.wait_for("closing the port")
        waiting.connect()
        Path(os.environ["TMPDIR"], f"close-{server.pid}").touch()
        assert get(waiting, "/app/state/-").getheader("Connection") == "close"
        assert not is_listening(server)
        finish_request(str(server.pid))
        assert running.getresponse().status == 200
    server.wait()


@pytest.mark.parametrize("name", slow(*ACCEPTING))
def test_running_requests_finish_under_a_web_server_that_keeps_accepting(witness, name):
    server = start_joined(name, "", PATIENT)
    [listener] = js_clients(witness.url)
    link_to(server, server.pids[0])
    [client] = js_clients(server.url, transports=["polling"])
    first = begin_request(server, server.pids[0])
    server.signal()
    server.wait_for(f"disconnected {client.sid}")
    time.sleep(1)
    requests = [first, begin_request(server, server.pids[0])]
    for request, link in requests:
        time.sleep(1)
        finish_request(request)
        assert link.getresponse().status == 200
    server.wait()
    until(lambda: listener.received("said") == [request for request, _ in requests], lambda: listener.events)
    assert complaints(server) + complaints(witness) == []


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["unhandled", "handler"])
def test_a_tornado_handler_whose_client_has_left_finishes(witness, ending):
    server = start_joined("tornado", ending, PATIENT)
    [listener] = js_clients(witness.url)
    request, link = begin_request(server, server.pids[0])
    link.close()
    outlast_idle_connections(server)
    assert server.is_running()
    finish_request(request)
    server.wait()
    until(lambda: listener.received("said") == [request], lambda: listener.events)
    assert complaints(server) + complaints(witness) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        *((name, "SIGTERM") for name in ["uwsgi", *UWSGI]),
        *((name, cause) for name in ["uwsgi", "uwsgi-gevent"] for cause in ["SIGTERM to all", "SIGINT to all", "SIGHUP"]),
        ("uwsgi-hook", "SIGHUP"),
        # A busy worker handles the master's SIGINT before its own SIGTERM.
        *((name, "SIGTERM to each") for name in ["uwsgi", "uwsgi-gevent"]),
        # The reload that SIGTERM causes without `--die-on-term`.
        ("uwsgi", "SIGQUIT"),
        ("uwsgi", "SIGINT to the worker"),
    ],
)
def test_a_running_request_of_uwsgi_finishes_and_emits(witness, name, cause):
    server = start(name, workers=1, cluster=CLUSTER, env=PATIENT)
    [worker] = server.pids
    [listener] = js_clients(witness.url)
    [client] = js_clients(server.url, transports=["polling"])
    request, link = begin_request(server, worker)
    number, _, target = cause.partition(" to ")
    os.kill({"": server.pid, "each": server.pid, "all": -server.pid, "the worker": worker}[target], signal.Signals[number])
    server.wait_for(f"disconnected {client.sid}")
    if target == "each":
        os.kill(worker, signal.SIGTERM)
    # The worker must not end meanwhile.
    time.sleep(1)
    stays = number in ("SIGHUP", "SIGQUIT") or target == "the worker"
    if stays:
        server.wait_for("Gracefully killing worker")
    finish_request(request)
    assert json.load(link.getresponse())["members"], "the worker leaves the cluster last"
    until(lambda: listener.received("said") == [request], lambda: listener.events)
    if stays:
        # A refused or reset connection raises an error.
        find_workers(server, 1, without=[worker])
        server.signal()
    assert server.wait() == 0
    until(lambda: len(ask(witness, witness.pids[0])["members"]) == 1)
    assert complaints(server) + complaints(witness) == []


@pytest.mark.parametrize("name", slow("uwsgi", "uwsgi-lazy", "uwsgi-gevent"))
def test_uwsgi_closes_its_sockets_and_finishes_a_request_before_it_has_joined(witness, name):
    path = os.path.join(os.environ["TMPDIR"], secrets.token_hex(4))
    server = start(name, "--socket", path, workers=2, cluster=CLUSTER, env=PATIENT)
    [listener] = js_clients(witness.url)
    request, link = begin_request(server, server.pids[0])
    outlast_idle_connections(server)
    server.wait_for("Gracefully killing worker", 2)
    with socket.socket(socket.AF_UNIX) as probe, pytest.raises(ConnectionRefusedError):
        probe.connect(path)
    finish_request(request)
    assert link.getresponse().status == 200
    assert server.wait() == 0
    until(lambda: listener.received("said") == [request], lambda: listener.events)
    until(lambda: len(ask(witness, witness.pids[0])["members"]) == 1)
    assert complaints(server) + complaints(witness) == []


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "option"), [("threading", "--enable-threads"), ("gevent", "--gevent=10")])
def test_subprocesses_of_uwsgi_can_be_interrupted(mode, option):
    server = serve("uwsgi", "web.interrupts:app", option, env={"ASYNC_MODE": mode})
    server.get("/spawn")
    server.wait_for("SigBlk", 4)
    assert re.findall(r"SigBlk:\s(\w+)", server.output) == ["0" * 16] * 4


@pytest.mark.parametrize("library", slow("signal", "gevent"))
def test_the_applications_handler_gets_the_interrupt_of_uwsgi(library):
    server = serve("uwsgi", "web.interrupts:app", "--gevent=10", "--gevent-early-monkey-patch", env={"ASYNC_MODE": "gevent"})
    server.get(f"/{library}")
    server.signal()
    assert server.wait() == 0
    assert server.output.count("interrupted") == 1
    assert server.tracebacks == []


@pytest.mark.slow
def test_uwsgi_keeps_its_port_when_it_ends_idle_workers():
    server = serve("uwsgi", "web.interrupts:app", "--threads=2", "--idle=1", env={"ASYNC_MODE": "threading"})
    worker = server.get("/")
    until(lambda: not os.path.exists(f"/proc/{worker}"), "the end of the worker")
    assert server.get("/") != worker


@pytest.mark.slow
def test_an_upload_to_aiohttp_finishes():
    server = start_joined("aiohttp", "handler", PATIENT)
    link = link_to(server, server.pids[0])
    link.request("POST", "/echo", b"a", {"Content-Length": "2"})
    until(lambda: "the upload has begun" in server.output, "the upload")
    outlast_idle_connections(server)
    link.send(b"b")
    assert link.getresponse().read() == b"ab"
    server.wait()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "ending"), [*ABRUPT, ("uwsgi", ""), ("uwsgi-gevent", "")])
def test_a_response_in_the_web_servers_buffer_is_sent_whole(name, ending):
    size = 20 << 20
    # uWSGI gives up on a client that does not read for 4 s.
    server = start_joined(name, ending, {**PATIENT, "UWSGI_SOCKET_TIMEOUT": 300})
    link = link_to(server, server.pids[0])
    link.request("GET", f"/app/download/{size}")
    response = link.getresponse()
    outlast_idle_connections(server)
    assert len(response.read()) == size
    server.wait()
    assert complaints(server) == []


@pytest.mark.slow
@pytest.mark.parametrize(("name", "ending"), [*ABRUPT, ("uwsgi", ""), ("uwsgi-gevent", ""), *((name, "") for name in ACCEPTING)])
def test_an_endless_request_is_reported_and_does_not_prevent_the_drain(witness, name, ending):
    server = start_joined(name, ending, {"ROOMCAST_DRAIN_TIMEOUT": "4s"})
    begin_request(server, server.pids[0])
    server.signal()
    server.wait()
    assert "while HTTP requests are still running" in server.output
    until(lambda: len(ask(witness, witness.pids[0])["members"]) == 1)
    assert complaints(witness) == []


@pytest.mark.slow
def test_a_longer_drain_timeout_holds_the_signal_beyond_its_usual_25_seconds():
    server = start_joined("aiohttp", "unhandled", PATIENT)
    request, link = begin_request(server, server.pids[0])
    server.signal()
    time.sleep(27)
    finish_request(request)
    assert link.getresponse().status == 200
    server.wait()


@pytest.mark.parametrize("mode", ["threading", *slow("gevent", "asgi")])
def test_slow_disconnect_handlers_finish_with_their_sessions(witness, mode):
    kind, _, *args = MODES[mode]
    server = serve(kind, "farewell:app", *args, env={"MODE": mode, "ROOMCAST_CLUSTER": CLUSTER})
    [listener] = js_clients(witness.url)
    clients = js_clients(server.url, 2, transports=["websocket"]) + js_clients(server.url, 2, transports=["polling"])
    server.signal()
    server.wait()
    until(lambda: all({client.sid: {}} in listener.received("farewell") for client in clients), lambda: listener.events)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("name", slow("uvicorn", "hypercorn", "hypercorn-embedded", "granian", "aiohttp", "sanic", "tornado", "daphne"))
def test_an_event_loop_without_requests_outlasts_its_disconnect_handlers(witness, name, number):
    server = start_joined(name, "handler", {"FAREWELL_SECONDS": 2})
    [listener] = js_clients(witness.url)
    clients = js_clients(server.url, 2, transports=["websocket"]) + js_clients(server.url, 2, transports=["polling"])
    server.signal(number)
    server.wait()
    until(lambda: set(listener.received("farewell")) == {client.sid for client in clients}, lambda: listener.events)
    assert complaints(server) == []


@pytest.mark.parametrize("name", slow("uvicorn", "hypercorn-embedded", "aiohttp", "tornado", "daphne"))
def test_disconnect_handlers_finish_after_a_signal_that_arrives_during_an_event(witness, name):
    server = start_joined(name, "handler", {"FAREWELL_SECONDS": 2})
    [listener] = js_clients(witness.url)
    [client] = js_clients(server.url, transports=["polling"])
    client.emit("interrupt", signal.SIGINT)
    server.wait()
    until(lambda: listener.received("farewell") == [client.sid], lambda: listener.events)


@pytest.mark.slow
def test_the_on_shutdown_handlers_of_aiohttp_run_once_and_reach_its_clients():
    server = start("aiohttp", workers=1, env={"GOODBYE": 1})
    clients = js_clients(server.url, 3, transports=["websocket"])
    server.signal(signal.SIGINT)
    assert server.wait() == 0
    until(lambda: not any(client.connected for client in clients), lambda: clients)
    assert [client.received("goodbye") for client in clients] == [["soon"]] * 3
    assert server.output.count("on_shutdown") == 1


@pytest.mark.slow
def test_a_disconnect_handler_can_end_its_web_server():
    server = start("tornado", workers=1, env={"ENDING": "handler", "END_AT": "disconnect"})
    [client] = js_clients(server.url, transports=["websocket"])
    client.leave()
    assert server.wait() == 0


@pytest.mark.slow
def test_the_graceful_timeout_of_hypercorn_begins_after_the_last_batch():
    server = start("hypercorn", "--graceful-timeout=1", workers=1)
    clients = js_clients(server.url, 500, transports=["websocket"])
    server.signal()
    assert server.wait() == 0
    assert server.output.count("batch of 50") == 10
    assert all(f"disconnected {client.sid}" in server.output for client in clients)
    assert complaints(server) == []


@pytest.mark.slow
def test_a_disconnect_handler_that_hangs_is_reported_and_does_not_keep_the_worker():
    server = serve("gunicorn", "farewell:app", "--threads=10", env={"MODE": "threading", "HANDLER_SECONDS": 600, "LIMIT": 0.1})
    js_clients(server.url, 2, transports=["websocket"])
    server.signal()
    server.wait()
    assert "before the disconnect handlers of 2 clients have finished" in server.output


@pytest.mark.slow
@pytest.mark.parametrize("args", [[], ["--graceful-timeout=2"], ["--graceful-timeout=4"]])
def test_a_vanished_client_is_closed_before_hypercorn_cancels_its_handler(args):
    server = serve("hypercorn", "web.plain_asgi:app", *args)
    [pid] = find_workers(server, 1)
    client = PinnedClient(server, pid, pid, "websocket")
    client.call("describe")
    server.signal()
    assert server.wait() == 0
    assert f"disconnected {client.sid}" in server.output
    assert "CancelledError" not in server.output
    assert complaints(server) == []


def test_a_client_that_abandons_its_upgrade_causes_no_traceback():
    server = start("gevent", workers=1)
    client = PinnedClient(server, server.pids[0], server.pids[0], "polling")
    probe = websocket.create_connection(f"ws://127.0.0.1:{server.port}{client.path.replace('polling', 'websocket')}", DEADLINE_SECONDS)
    frames = [
        websocket.ABNF.create_frame("2probe", websocket.ABNF.OPCODE_TEXT),
        websocket.ABNF.create_frame(b"", websocket.ABNF.OPCODE_CLOSE),
    ]
    # In one write, so that the connection has closed when Engine.IO responds.
    probe.sock.sendall(b"".join(frame.format() for frame in frames))
    until(lambda: not probe.sock.recv(4096))
    probe.shutdown()
    assert client.call("describe")["pid"] == server.pids[0]
    client.close()
    server.signal()
    server.wait()
    assert complaints(server) == []


def test_the_poll_of_a_client_that_has_left_ends(witness):
    """A web server would wait for it when it shuts down."""
    pid = witness.pids[0]
    client = PinnedClient(witness, pid, pid, "polling")
    poll = client.link
    poll.request("GET", client.path)
    # The worker has read the poll by the time that it responds on a later connection.
    client.link = link_to(witness, pid)
    client.close()
    assert poll.getresponse().status == 400


@pytest.mark.slow
def test_uvicorn_keeps_its_port_open_during_its_lame_duck_period():
    server = start("uvicorn", "--timeout-lame-duck", "300", workers=1)
    client = js_clients(server.url)[0]
    server.signal()
    until(lambda: not client.connected)
    server.wait_for("Lame duck")
    assert ask(server, server.pids[0])["members"]
    # The load balancer has not noticed yet.
    assert js_clients(server.url)[0].call("describe")["pid"] == server.pids[0]


@pytest.mark.slow
def test_uvicorn_sends_the_clients_of_its_lame_duck_period_away_at_its_end(witness):
    server = start("uvicorn", "--timeout-lame-duck", "15", workers=1, cluster=CLUSTER)
    server.signal()
    server.wait_for("Lame duck")
    [client] = js_clients(server.url, transports=["websocket"])
    server.wait()
    assert "batch of 1 after 0" in server.output
    assert f"disconnected {client.sid}" in server.output
    assert complaints(server) + complaints(witness) == []


def test_the_end_of_another_uvicorn_server_keeps_the_clients():
    server = serve("script", "layouts.second_uvicorn")
    [client] = js_clients(server.url)
    assert client.call("visit") == "the other server has ended"
    server.signal()
    server.wait()
    assert (client.connects, "disconnected" in server.output, server.tracebacks) == (1, True, [])


def test_the_disconnect_handlers_of_forwarded_clients_finish(witness):
    """gunicorn has no connection to wait for."""
    owner = serve(
        "gunicorn", "farewell:app", "--threads=10", env={"MODE": "threading", "ROOMCAST_CLUSTER": CLUSTER, "HANDLER_SECONDS": 0.3}
    )
    [listener] = js_clients(witness.url)
    session = json.loads(owner.get("/socket.io/?EIO=4&transport=polling")[1:])["sid"]
    url = f"ws://127.0.0.1:{witness.port}/socket.io/?EIO=4&transport=websocket&sid={session}"
    with contextlib.closing(websocket.create_connection(url, DEADLINE_SECONDS)) as forwarded:
        forwarded.send("2probe")
        assert forwarded.recv() == "3probe"
        forwarded.send("5")
        forwarded.send("40")
        sid = json.loads(until(lambda: forwarded.recv().partition("40")[2]))["sid"]
        owner.signal()
        owner.wait()
    until(lambda: {sid: {}} in listener.received("farewell"), lambda: listener.events)


def test_a_worker_with_threads_sends_its_clients_away_before_its_main_thread_ends():
    """gunicorn counts a closed WebSocket twice, and then waits for no connection. Python 3.12.1 starts no thread after the main one."""
    server = start("threads", workers=1, env={"NO_LATE_THREADS": 1})
    for client in js_clients(server.url, 4, transports=["websocket"]):
        client.leave()
    server.wait_for("disconnected", 4)
    [client] = js_clients(server.url, transports=["websocket"])
    server.signal()
    assert server.wait() == 0
    assert f"disconnected {client.sid}" in server.output
    assert complaints(server) == []


@pytest.mark.parametrize("name", slow("uvicorn", "threads", "gevent-preload", "uvicorn-worker-preload"))
@pytest.mark.usefixtures("trunk")
def test_clients_return_after_a_reload(name):
    server = start(name, workers=2)
    clients = js_clients(server.url, 10, **RECONNECTING) + js_clients(server.url, 10, transports=["polling"], **RECONNECTING)
    clients += python_clients(server.url, reconnection=True) + python_clients(server.url, reconnection=True, transports=["polling"])
    server.signal(signal.SIGHUP)
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in server.pids), "the end of the old workers")
    find_workers(server, 2, without=server.pids)
    until(lambda: all(client.connects > 1 for client in clients), lambda: clients)
    assert_all_get_a_broadcast(server, clients)
    assert [line for line in complaints(server) if "just after all workers were restarted" not in line] == []


@pytest.mark.parametrize("name", slow("threads", "gevent", "gevent-preload", "uvicorn-worker"))
def test_new_clients_wait_for_the_next_worker_of_gunicorn(name: str) -> None:
    server = start(name, workers=1)

    def handshake() -> int:
        with contextlib.closing(Link("127.0.0.1", server.port, DEADLINE_SECONDS)) as link:
            return link.fetch("GET", "/socket.io/?EIO=4&transport=polling").status

    pids = set(server.pids)
    for _ in range(3):
        server.signal(signal.SIGHUP)
        with ThreadPoolExecutor(30) as pool:
            attempts = []
            for _ in range(30):
                attempts.append(pool.submit(handshake))
                time.sleep(0.04)
        statuses = [attempt.result() for attempt in attempts]
        # The old worker serves the connections that are in the accept queue when it closes its port.
        assert statuses.count(200) >= len(statuses) - 3, statuses
        pids |= find_workers(server, 1, without=pids)


@pytest.mark.parametrize("name", slow("threads-preload", "gevent", "uvicorn-worker"))
def test_a_worker_ends_in_order_after_max_requests(witness, name):
    server = start(name, "--max-requests", "150", workers=1, cluster=CLUSTER)
    listener = PinnedClient(witness, witness.pids[0], witness.pids[0], "websocket")
    clients = js_clients(server.url, 5, **RECONNECTING)
    request, link = begin_request(server, server.pids[0])
    counter = link_to(server, server.pids[0])
    until(lambda: use_up(counter) and not any(client.connected for client in clients), lambda: clients)
    server.wait_for("batch of 5 after 0")
    finish_request(request)
    assert link.getresponse().status == 200
    link.close()
    assert listener.said() == request
    listener.close()
    until(lambda: all(client.connects > 1 for client in clients), lambda: clients)
    assert_all_get_a_broadcast(witness, clients)
    server.signal()
    server.wait()
    assert complaints(server) + complaints(witness) == []


@pytest.mark.parametrize("name", slow("uvicorn", "hypercorn", "sanic"))
def test_a_supervisors_port_closes_while_a_request_still_runs(name):
    server = start(name, workers=2)
    ask(server, server.pids[0], "start")
    request, link = begin_request(server, server.pids[0])
    server.signal()
    until(lambda: not is_listening(server) and has_ended(server.pids[1]), "the end of the port and of the idle worker")
    # Hypercorn's parent now signals the busy worker, which has to outlast that.
    time.sleep(2)
    finish_request(request)
    assert link.getresponse().status == 200
    link.close()
    assert server.wait() == 0
    assert complaints(server) == []


@pytest.mark.slow
def test_sigterm_to_a_worker_of_hypercorn_ends_it_after_its_clients():
    server = start("hypercorn", workers=1)
    [client] = js_clients(server.url)
    os.kill(server.pids[0], signal.SIGTERM)
    server.wait()
    assert f"disconnected {client.sid}" in server.output
    assert complaints(server) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "workers", "cause"),
    [
        ("uvicorn", 2, "SIGHUP"),
        ("uvicorn", 2, "SIGTTOU"),
        ("uvicorn", 2, "SIGTERM to the workers"),
        ("uvicorn", 2, "--limit-max-requests=60"),
        ("uvicorn", 1, "--reload"),
        ("hypercorn", 1, "SIGHUP"),
        ("hypercorn", 2, "SIGHUP"),
        ("hypercorn", 1, "--max-requests=60"),
        ("hypercorn", 2, "--max-requests=60"),
        ("hypercorn", 1, "--reload"),
    ],
)
def test_a_supervisor_that_stays_keeps_its_port(kind, workers, cause, tmp_path):
    source = tmp_path / "edited.py"
    source.write_text("from web.plain_asgi import app\n")
    args = [cause] if cause.startswith("--") else []
    if kind == "uvicorn":
        # The supervisor waits out its health check if a worker exits during it.
        args.append(f"--reload-dir={tmp_path}" if cause == "--reload" else "--timeout-worker-healthcheck=20")
    server = serve(kind, "edited:app", *args, workers=workers, env={"PYTHONPATH": f"{tmp_path}{os.pathsep}{APPS}", "MANAGER": "{}"})
    old = find_workers(server, workers)
    if cause == "SIGTERM to the workers":
        for pid in old:
            os.kill(pid, signal.SIGTERM)
    elif cause.startswith("SIG"):
        server.signal(signal.Signals[cause])

    def has_changed():
        # A refused or reset connection raises an error.
        server.get("/app/state/-")
        if cause == "--reload":
            source.touch()
        return sum(map(has_ended, old)) >= (1 if cause == "SIGTTOU" else workers)

    until(has_changed, "the end of the old workers")
    server.get("/app/state/-")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "uvicorn --fd={} web.plain_asgi:app",
        "hypercorn --bind=fd://{} web.plain_asgi:app",
        "web.uwsgi --http-socket=fd://{} --master --die-on-term --threads=4 --module=web.with_flask:app",
    ],
)
def test_an_inherited_socket_listens_on_after_its_supervisor(command):
    script = f"""
import os, socket, subprocess, sys
listener = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
command = {command!r}.format(listener.fileno()).split()
child = subprocess.Popen([sys.executable, "-m", *command, "--workers=2"], pass_fds=[listener.fileno()])
input()
child.terminate()
print("ended with", child.wait())
input()
"""
    server = WebServer(sys.executable, "-c", script, port=free_port(), env={"MANAGER": "{}"}).wait_until_listening()
    find_workers(server, 2)
    server.write_line("end")
    server.wait_for("ended with 0")
    assert is_listening(server)


def is_listening(server):
    """Only a refusal counts as closed: a handshake also fails if the accept queue is full."""
    try:
        socket.create_connection(("127.0.0.1", server.port), DEADLINE_SECONDS).close()
    except ConnectionRefusedError:
        return False
    return True


def use_up(link):
    """Makes a request, and returns whether the worker has closed the connection."""
    try:
        if link.sock:
            link.ask()
    except OSError:
        link.close()
    return link.sock is None


@pytest.mark.parametrize("name", slow("uvicorn", "threads-preload"))
@pytest.mark.usefixtures("trunk")
def test_a_killed_worker_costs_one_reconnect(name):
    # uvicorn notices a killed worker only after the timeout of a ping that it has just sent.
    args = ["--timeout-worker-healthcheck=20"] if name == "uvicorn" else []
    server = start(name, *args, workers=3)
    clients = js_clients(server.url, 10, **RECONNECTING) + js_clients(server.url, 10, transports=["polling"], **RECONNECTING)
    owners = [client.call("describe")["pid"] for client in clients]
    # The kernel picks the worker of each client, and may leave one without any.
    victim, owner, other = sorted(server.pids, key=owners.count, reverse=True)
    assert victim in owners
    orphans = [PinnedClient(server, victim, other, transport) for transport in ("polling", "websocket")]
    unaffected = PinnedClient(server, owner, other, "websocket")
    forwarded = PinnedClient(server, owner, victim, "websocket")
    assert [client.call("describe")["pid"] for client in [*orphans, unaffected, forwarded]] == [victim, victim, owner, owner]
    os.kill(victim, signal.SIGKILL)
    assert [client.receive() for client in [*orphans, forwarded]] == [None] * 3
    server.wait_for(f"disconnected {forwarded.sid}")
    until(lambda: all(client.connects > 1 for client, pid in zip(clients, owners, strict=True) if pid == victim), lambda: clients)
    find_workers(server, 3, without=[victim])
    assert_all_get_a_broadcast(server, clients)
    assert unaffected.said()
    assert max(client.connects for client in clients) <= 2


def test_a_leaving_worker_forwards_messages_and_lets_polls_go_elsewhere(witness):
    server = start("uvicorn", workers=1, cluster=CLUSTER)
    client = PinnedClient(witness, witness.pids[0], witness.pids[0], "polling")
    own_link = client.link
    leaving = link_to(server, server.pids[0])
    # The worker waits 2 s for this client, which does not close its WebSocket.
    holding = PinnedClient(server, server.pids[0], server.pids[0], "websocket")
    holding.call("describe")
    link_to(server, server.pids[0]).request("GET", "/app/stop/-")
    server.wait_for(f"disconnected {holding.sid}")
    client.link = leaving
    posted = client.request("POST", b'42["say","still heard"]').status
    polled = client.request("GET").status
    client.link = own_link
    if (posted, polled) == (200, 503):
        assert client.said() == "still heard"
    else:
        assert ask(server, server.pids[0])["members"] == [], "only a worker that has left may fail, as it can on a stalled machine"
    client.close()
    leaving.close()
    server.signal()
    server.wait()
    assert complaints(server) + complaints(witness) == []


@pytest.mark.parametrize("name", slow("uvicorn", "gevent"))
def test_the_application_can_handle_the_shutdown_itself(witness, name):
    server = start(name, workers=1, cluster=CLUSTER, handle_shutdown=False)
    clients = js_clients(server.url, 3)
    assert ask(server, server.pids[0], "stop")["members"] == []
    until(lambda: not any(client.connected for client in clients), lambda: clients)
    server.wait_for("batch of 3 after 0")
    server.signal()
    server.wait()
    assert complaints(server) + complaints(witness) == []
