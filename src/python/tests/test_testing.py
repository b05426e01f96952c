"""`roomcast.testing`, and its section of the manual."""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import roomcast
from harness import APPS, DEADLINE_SECONDS, REPOSITORY, python, until
from roomcast.testing import AsyncCluster, Cluster, ClusterError, _client, _relay

KIT = APPS / "kit"
UVICORN = "uvicorn kit_asgi:app --port $PORT --timeout-worker-healthcheck 120"
PACKAGES = {"PYTHONPATH": str(Path(roomcast.__file__).parents[1])}
slow = pytest.mark.slow


def start(count, server=UVICORN, kind=Cluster, env=None, **options):
    return kind.start(count, server, cwd=KIT, env={**PACKAGES, **(env or {})}, timeout=DEADLINE_SECONDS, **options)


def run_pytest(folder, *args):
    command = [sys.executable, "-m", "pytest", "-p", "patience", "-W", "error::pytest.PytestUnhandledThreadExceptionWarning", *args]
    env = {**os.environ, **PACKAGES, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=4 * DEADLINE_SECONDS)
    return done.returncode, done.stdout + done.stderr


def has_ended(pid):
    """An orphan stays a zombie in a container without an init process."""
    try:
        os.kill(pid, 0)
        return sys.platform == "linux" and ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except (ProcessLookupError, FileNotFoundError):
        return True


@pytest.fixture(scope="module")
def shared():
    with start(2) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    yield shared
    shared.heal()
    shared.converged()


@pytest.fixture
def impatient(cluster, monkeypatch):
    """Makes the following waits of the shared cluster time out."""
    with monkeypatch.context() as patch:
        yield lambda: patch.setattr(cluster._inner._waiter, "timeout", 0.05)


def test_a_partition_holds_messages_until_it_heals(cluster):
    ann, local, bob = cluster.client(0), cluster.client(0), cluster.client(1)
    cluster.isolate(0)
    # A delay adds to the partition.
    cluster.delay([0], [1], 0)
    ann.emit("say", "hello")
    assert local.next("said") == "hello"
    cluster.sleep(0.3)
    assert bob.count("said") == 0
    cluster.heal()
    assert bob.next("said") == "hello"
    assert re.search(r"s1 +has met s0.*s1 +client \d+ has connected.*between \[0\] and \[1\]: all packets are lost", cluster.trace(), re.S)


def test_a_delay_applies_in_both_directions(cluster):
    ann, bob = cluster.client(0), cluster.client(1)
    cluster.delay([0], [1], 0.2)
    for sender, recipient in [(ann, bob), (bob, ann)]:
        began = time.monotonic()
        sender.emit("say", "late")
        assert recipient.next("said") == "late"
        assert time.monotonic() - began >= 0.2


def test_the_relay_applies_a_rule_to_one_direction():
    relay = _relay.Relay()
    with socket.socket(type=socket.SOCK_DGRAM) as one, socket.socket(type=socket.SOCK_DGRAM) as other:
        addresses = []
        for number, own in enumerate([one, other]):
            own.bind(("127.0.0.1", 0))
            own.settimeout(DEADLINE_SECONDS)
            addresses.append(("127.0.0.1", int(relay.attach(number, own.getsockname()[1]).split(":")[1])))
        relay.rules[0, 1] = _relay.Rule(loss=0.5)
        for number in range(100):
            one.sendto(bytes([number]), addresses[1])
            other.sendto(bytes([number]), addresses[0])
        assert [one.recvfrom(9) for _ in range(100)] == [(bytes([number]), addresses[1]) for number in range(100)]
        relay.rules.clear()
        one.sendto(b"end", addresses[1])
        assert 10 < len(list(iter(lambda: other.recv(9), b"end"))) < 90
    relay.close()


def test_events_keep_their_order_and_their_attachments(cluster):
    ann, bob = cluster.client(0), cluster.client(1)
    ann.emit("burst", 300)
    assert [ann.next("part") for _ in range(300)] == [(number, bytes([number % 256])) for number in range(300)]
    for data in [None, "one", ["a", "list"], ("two", 2)]:
        ann.emit("say", data)
        assert bob.next("said") == data


def test_clients_take_the_options_of_the_official_client(cluster, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "localhost")
        ann = cluster.client(1, namespace="/private", auth={"token": "right"}, headers={"X-Name": "Ann"})
        assert ann.next("welcome") == "Ann"
        bob = cluster.client(1, transports=["polling"], prepare=lambda socket: socket.on("question", lambda: 42))
    assert bob.socket.transport() == "polling"
    bob.emit("ask")
    assert bob.next("answered") == 42
    with pytest.raises(ClusterError, match=r"did not connect to s1: .*wrong token"):
        cluster.client(1, namespace="/private", auth={"token": "wrong"})


def test_an_emitter_in_a_server_reaches_all_servers(cluster):
    ann, bob = cluster.client(0), cluster.client(1)
    ann.emit("say_as_job", "done")
    assert (ann.next("said"), bob.next("said")) == ("done", "done")


def test_waits_time_out_with_a_trace(cluster, impatient):
    ann, bob = cluster.client(0), cluster.client(0)
    ann.emit("burst", 1)
    bob.emit("dismiss")
    cluster.eventually(lambda: ann.count("part") and not bob.socket.connected)
    impatient()
    for wait, text in [
        (lambda: ann.next("said"), r's0: no event "said" came to client \d+; other events: "part" \(waited 0.05 s\)'),
        (lambda: bob.emit("say"), r"s0: client \d+ is not connected"),
        (lambda: cluster.eventually(lambda: False), r"did not become true: the condition at test_testing.py:\d+"),
        (lambda: cluster.eventually(lambda: False, "peace"), "did not become true: peace"),
    ]:
        with pytest.raises(ClusterError, match=f"(?s){text}.*What happened, in seconds:.*The output of s1 .*Uvicorn running"):
            wait()


def test_a_full_client_fails_instead_of_dropping_events(cluster, monkeypatch):
    ann = cluster.client(0)
    monkeypatch.setattr(_client, "MAX_EVENTS", 5)
    ann.emit("burst", 6)
    for wait in [lambda: ann.next("said"), lambda: ann.next("part"), lambda: ann.count("part")]:
        with pytest.raises(ClusterError, match="more than 5 events"):
            wait()


def test_a_client_names_its_missing_extra(cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "websocket", None)
    with pytest.raises(ImportError, match=r"python-socketio\[client\]"):
        cluster.client(0)


def test_bad_arguments_are_named(cluster):
    for call, text in [
        (lambda: Cluster.start(0, UVICORN), "expected a number of servers"),
        (lambda: Cluster.start(1, print), "expected an import string"),
        (lambda: Cluster.start(1, ""), "expected an import string"),
        (lambda: Cluster.start(1, UVICORN, cwd=KIT / "none"), "there is no folder"),
        (lambda: Cluster.start(1, UVICORN, env={"PORT": "1"}), "the cluster sets PORT"),
        (lambda: Cluster.start(1, UVICORN, env={"A": 1}), "expected strings"),
        (lambda: Cluster.start(1, UVICORN, timeout=-1), "invalid argument timeout"),
        (lambda: cluster.partition([0], [2]), "there is no server 2: expected a number from 0 to 1"),
        (lambda: cluster.kill(-1), "there is no server -1"),
        (lambda: cluster.power_off("a"), "the cluster has no hosts"),
        (lambda: cluster.add("a"), "the cluster has no hosts"),
        (lambda: cluster.delay([0], [1], float("nan")), "invalid argument seconds"),
        (lambda: cluster.disturb(0, 1, loss=30), "invalid argument loss"),
        (lambda: cluster.eventually(True), "expected a function"),
        (lambda: cluster.eventually(lambda: asyncio.sleep(0)), "needs an AsyncCluster"),
    ]:
        with pytest.raises((TypeError, ValueError), match=text):
            call()


def test_clients_move_when_their_server_is_killed(cluster):
    ann, bob = cluster.client(1), cluster.client(0)
    _, pid = ann.emit_with_ack("where")
    broken = ann.socket.eio.ws
    cluster.kill(1)
    assert has_ended(pid)
    assert ann.emit_with_ack("where")[0] == "s0"
    assert broken.sock is None
    with pytest.raises(ValueError, match="s1 does not run"):
        cluster.url(1)
    cluster.restart(1)
    cluster.converged()
    cluster.client(1).emit("say", "back")
    assert (ann.next("said"), bob.next("said")) == ("back", "back")


def test_a_program_that_ends_shows_its_output():
    with pytest.raises(ClusterError, match=r"(?s)s0 has ended by itself, with the exit code 127.*no-such-program.*not found"):
        start(1, "no-such-program $PORT")


def test_a_server_without_roomcast_is_named():
    with pytest.raises(ClusterError, match=r"s0 does not use roomcast: give its Socket.IO server `client_manager="):
        start(1, env={"MANAGER": "null"})


def test_no_process_outlives_a_killed_test(tmp_path):
    # The program and its child are frozen, and ignore the signals that an orphan may get.
    program = ["sh", "-c", "trap '' HUP TERM; sleep 600 & echo $$ $! > draft; mv draft pids; kill -STOP 0"]
    code = f"import sys; sys.modules['pytest'] = None; from roomcast.testing import Cluster; Cluster.start(1, {program}, timeout=600)"
    with subprocess.Popen([sys.executable, "-c", code], cwd=tmp_path, env={**os.environ, **PACKAGES}) as test:
        try:
            until((tmp_path / "pids").exists)
            pids = list(map(int, (tmp_path / "pids").read_text().split()))
            assert len(pids) == 2 and not any(map(has_ended, pids))
        finally:
            test.send_signal(signal.SIGKILL)
    until(lambda: all(map(has_ended, pids)))


@slow
def test_a_frozen_server_is_suspected_and_catches_up(cluster):
    ann, bob = cluster.client(0), cluster.client(1)
    cluster.freeze(1)
    ann.emit_with_ack("say", "wake up")
    cluster.converged()
    assert re.search(r"s1 +is frozen.*s0 +s1 is (suspect|unreachable|dead)", cluster.trace(), re.S)
    assert bob.count("said") == 0
    cluster.thaw(1)
    assert bob.next("said") == "wake up"


@slow
def test_a_server_that_restarts_in_a_partition_joins_after_it(cluster):
    cluster.disturb(0, 1, cut=True)
    cluster.disturb(1, 0, loss=1)
    cluster.restart(1)
    assert "has met" not in cluster.trace().rpartition("starts at")[2]
    cluster.heal()
    cluster.converged()
    bob = cluster.client(1)
    cluster.client(0).emit("say", "welcome")
    assert bob.next("said") == "welcome"


@slow
def test_a_crash_fails_the_next_wait(cluster):
    ann = cluster.client(1)
    ann.emit("crash")
    with pytest.raises(ClusterError, match=r"(?s)s1 has ended by itself, with the exit code 7.*last words \ufffd"):
        ann.next("said")
    cluster.restart(1)


@slow
@pytest.mark.parametrize(
    ("server", "env", "path"),
    [
        ("kit_flask:app", {"ASYNC_MODE": "threading"}, "socket.io"),
        ("kit_flask:app", {"ASYNC_MODE": "gevent"}, "socket.io"),
        # It joins only at its first request, has a child process, and names its cluster.
        (["hypercorn", "kit_asgi:app", "--bind=${HTTP}"], {"SOCKETIO_PATH": "ws/io", "MANAGER": '{"cluster": "chat"}'}, "/ws/io"),
    ],
    ids=["threads", "gevent", "hypercorn"],
)
def test_each_kind_of_server_is_partitioned_and_shut_down(server, env, path):
    threads = set(threading.enumerate())
    with start(2, server, env=env, socketio_path=path) as cluster:
        ann, bob = cluster.client(0), cluster.client(1)
        pids = [client.emit_with_ack("where")[1] for client in (ann, bob)]
        cluster.partition([0], [1])
        ann.emit_with_ack("say", "hello")
        cluster.sleep(0.3)
        assert bob.count("said") == 0
        cluster.heal()
        assert bob.next("said") == "hello"
        cluster.shut_down(0)
        assert re.search(r"s0 +has ended with the exit code 0", cluster.trace())
        assert ann.emit_with_ack("where")[0] == "s1"
        cluster.converged()
    assert [client.socket.eio.ws.sock for client in (ann, bob)] == [None, None]
    until(lambda: all(map(has_ended, pids)))
    until(lambda: set(threading.enumerate()) <= threads, threading.enumerate)
    assert not os.path.exists(cluster._inner._folder)
    with pytest.raises(ClusterError, match="the cluster is closed"):
        ann.next("said")


def test_a_discarded_server_does_not_decide_the_web_server():
    source = """
import gc, socketio
from roomcast.testing import _serve
gc.disable()
socketio.Server(async_mode="threading")
sio = socketio.AsyncServer(async_mode="asgi")
print(_serve._async_mode(lambda: None))
"""
    script = python("-c", source)
    assert (script.wait(), script.output) == (0, "asgi\n")


@slow
@pytest.mark.parametrize(
    ("server", "env", "text"),
    [(f"{UVICORN} --workers 2", {}, "s0 has several workers"), (UVICORN, {"MANAGER": '{"id": "mine"}'}, "s0 has settings of its own")],
    ids=["workers", "id"],
)
def test_a_server_that_the_relay_cannot_cut_off_is_refused(server, env, text):
    with pytest.raises(ClusterError, match=text), start(1, server, env=env) as cluster:
        cluster.sleep(DEADLINE_SECONDS)


@slow
def test_asynchronous_waits_yield_and_can_be_cancelled():
    async def main():
        async with await start(1, kind=AsyncCluster) as cluster:
            ann, bob = await cluster.client(0), await cluster.client(0)
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(bob.next("said"), 0.05)
            assert await asyncio.gather(bob.next("said"), ann.emit("say", "hello")) == ["hello", None]
            await cluster.eventually(lambda: ann.emit_with_ack("where"))
            cluster._waiter.timeout = 0.05
            for condition in [asyncio.Event().wait, lambda: asyncio.sleep(0, False)]:
                with pytest.raises(ClusterError, match="did not become true"):
                    await cluster.eventually(condition)
            raise LookupError

    with pytest.raises(LookupError) as raised:
        asyncio.run(main())
    assert sys.version_info < (3, 11) or "client 1 has connected" in raised.value.__notes__[0]


@pytest.fixture
def manual(tmp_path):
    """A project with the files of the manual."""
    page = (REPOSITORY / "docs/test-a-split.md").read_text()
    files = dict(re.findall(r"In `(\w+\.py)`:\n\n```python\n(.*?)```", page, re.S))
    assert list(files) == ["app.py", "test_split.py", "test_crash.py", "test_hosts.py"] and page.count("```python") == len(files)
    for name, code in files.items():
        (tmp_path / name).write_text(code)
    (tmp_path / "patience.py").write_text(
        "from roomcast.testing import AsyncCluster, Cluster\n"
        f"Cluster.start.__kwdefaults__['timeout'] = AsyncCluster.start.__kwdefaults__['timeout'] = {DEADLINE_SECONDS}\n"
    )
    return tmp_path


@slow
def test_the_manual_runs_as_printed(manual):
    code, output = run_pytest(manual, "-p", "roomcast.testing.plugin", "-p", "anyio.pytest_plugin")
    # AnyIO runs its test once more if Trio is installed.
    assert code == 0 and re.search(r"= [34] passed in", output), output


@slow
def test_failures_show_their_reason_and_one_trace(manual):
    app = (manual / "app.py").read_text()
    (manual / "good.py").write_text(app)
    (manual / "app.py").write_text(app.replace(", client_manager=roomcast.AsyncManager()", ""))
    (manual / "conftest.py").write_text('pytest_plugins = ["roomcast.testing.plugin"]')
    (manual / "test_own.py").write_text("def test_own(roomcast_cluster):\n    assert not roomcast_cluster(1, 'good:app').client(0)")
    code, output = run_pytest(manual, "-rN", "test_split.py", "test_own.py")
    assert code == 1 and output.count("What happened") == 2, output
    assert re.search(r"does not use roomcast.*- roomcast cluster -.*client 0 has connected.*Uvicorn running", output, re.S), output
