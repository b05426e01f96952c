"""Sanic's workers drain, whenever a signal reaches them or their manager."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from harness import APPS, js_clients, until
from puppets import install
from web_servers import begin_request, complaints, finish_request, has_ended, launch, start

pytestmark = pytest.mark.slow


def cue(name):
    Path(os.environ["TMPDIR"], name).touch()


def assert_keeps_running(server, seconds):
    with pytest.raises(subprocess.TimeoutExpired):
        server.popen.wait(seconds)


def assert_finishes(request, link):
    finish_request(request)
    assert link.getresponse().status == 200
    link.close()


@pytest.mark.parametrize("how", ["kill", "killpg"])
def test_the_manager_survives_sigterm_while_it_reads_the_states_of_its_workers(how):
    server = start("sanic", workers=2, env={"INTERRUPT": how, "DURING": "_sync_states"})
    clients = js_clients(server.url, 10)
    # The manager is interrupted at its first worker, so it does not see the end of the other one.
    request = begin_request(server, int(re.search(r"Sanic-Server-0-0 is (\d+)", server.output)[1]))
    cue(f"interrupt-{server.pid}")
    until(lambda: not any(client.connected for client in clients), lambda: clients)
    assert_finishes(*request)
    assert server.wait() == 0
    assert all(f"disconnected {client.sid}" in server.output for client in clients)
    assert complaints(server) == []


def test_an_older_manager_waits_for_its_workers_after_a_signal_to_all_processes(tmp_path):
    """Its exit code is 1 then, also without roomcast."""
    folders = [install(tmp_path, "sanic==24.12.0"), APPS, os.environ.get("PYTHONPATH", "")]
    env = {"INTERRUPT": "killpg", "DURING": "_sync_states", "PYTHONPATH": os.pathsep.join(map(str, folders))}
    server = start("sanic", workers=1, env=env)
    request = begin_request(server, server.pids[0])
    cue(f"interrupt-{server.pid}")
    server.wait_for("the manager has told its workers")
    assert_keeps_running(server, 1)
    assert_finishes(*request)
    server.wait()


@pytest.mark.parametrize("action", ["restart", "overlap", "scale"])
def test_workers_drain_if_sigterm_arrives_while_they_are_replaced(action):
    server = start("sanic", workers=2, env={"INTERRUPT": "kill", "DURING": "_handle_message"})
    clients = js_clients(server.url, 10)
    sids = [client.sid for client in clients]
    requests = [begin_request(server, pid) for pid in server.pids]
    cue(f"interrupt-{server.pid}")
    server.get(f"/manager/{action}")
    until(lambda: all(f"disconnected {sid}" in server.output for sid in sids), lambda: server.output)
    for request in requests:
        assert_keeps_running(server, 1)
        assert_finishes(*request)
    assert server.wait() == 0
    assert "TimeoutError" not in server.output


@pytest.mark.parametrize("created_in", ["module", "listener"])
def test_the_manager_waits_for_a_worker_that_needs_more_than_10_seconds(created_in):
    server = start("sanic", workers=1, env={"CREATED_IN": created_in})
    [client] = js_clients(server.url)
    request = begin_request(server, server.pids[0])
    server.signal()
    server.wait_for(f"disconnected {client.sid}")
    assert_keeps_running(server, 13)
    assert_finishes(*request)
    assert server.wait() == 0
    assert complaints(server) == []


def test_the_manager_kills_a_worker_that_does_not_end():
    server = start("sanic", workers=1, env={"GRACEFUL": 0, "ROOMCAST_DRAIN_TIMEOUT": "100ms"})
    [worker] = server.pids
    os.kill(worker, signal.SIGSTOP)
    server.signal()
    assert server.wait() == 0
    assert has_ended(worker)
    assert f"killing the worker {worker}" in server.output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("has_joined", [False, True])
def test_a_worker_drains_if_the_signal_for_all_processes_follows_that_of_its_manager(number, has_joined):
    server = start("sanic", workers=1)
    if has_joined:
        js_clients(server.url)
    request = begin_request(server, server.pids[0])
    server.signal(number)
    server.wait_for("before_server_stop")
    # During the listeners, and during the wait for the request.
    for _ in range(2):
        os.kill(server.pids[0], number)
        assert_keeps_running(server, 1)
    assert_finishes(*request)
    assert server.wait() == 0
    assert server.tracebacks == []


@pytest.mark.parametrize("start_method", ["spawn", "fork"])
@pytest.mark.parametrize("event", ["main_process_ready", "before_server_start", "after_server_start", "set_serving"])
def test_sigterm_during_the_startup_ends_all_processes(event, start_method):
    server = launch("sanic", workers=2, env={"BLOCK_IN": event, "START_METHOD": start_method}, wait=False)
    server.wait_for("is blocked", 1 if event == "main_process_ready" else 2)
    server.signal()
    server.wait_for("the manager has told its workers")
    cue(f"unblock-{server.port}")
    assert server.wait() == 0
    assert "killing" not in server.output
    if event in ("after_server_start", "set_serving"):
        assert server.output.count("before_server_stop") == 2
        assert complaints(server) == []


@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_a_worker_drains_although_a_listener_of_its_startup_never_returns(send):
    server = start("sanic", workers=1, env={"ENDLESS_LISTENER": 1})
    [client] = js_clients(server.url, transports=["websocket"])
    request = begin_request(server, server.pids[0])
    send(server.pid, signal.SIGTERM)
    server.wait_for("before_server_stop")
    assert_finishes(*request)
    assert server.wait() == 0
    assert f"disconnected {client.sid}" in server.output
    assert complaints(server) == ["roomcast WARNING cancelled an after_server_start listener, because this worker ends"]


def test_the_manager_survives_sigterm_while_it_checks_whether_its_workers_have_started():
    env = {"BLOCK_IN": "before_server_start", "INTERRUPT": "kill", "DURING": "_all_workers_ack"}
    server = launch("sanic", workers=2, env=env, wait=False)
    server.wait_for("is blocked", 2)
    cue(f"interrupt-{server.pid}")
    assert server.wait() == 0


@pytest.mark.parametrize(("workers", "action"), [(1, "restart"), (2, "restart"), (1, "overlap"), (2, "scale")])
def test_the_manager_keeps_its_port_when_it_replaces_workers(workers, action):
    server = start("sanic", workers=workers)
    server.get(f"/manager/{action}")
    # A refused or reset connection raises an error.
    until(lambda: server.get("/app/state/-") and sum(map(has_ended, server.pids)) >= (1 if action == "scale" else workers))
    server.get("/app/state/-")
