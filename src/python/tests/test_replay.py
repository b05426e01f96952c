"""Replay in Python's API and web servers. `cluster-tests/contract` has the scenes that all languages play."""

import contextlib
import http.client
import os
import re
import signal
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import roomcast
from features import Cluster, verdicts
from harness import APPS, js_clients, python, serve, until
from puppets import install
from web_servers import slow


@pytest.fixture(
    scope="module",
    params=[
        pytest.param((["asgi", "threading", "gevent"], "default"), id="json"),
        pytest.param((["gevent", "asgi", "threading"], "msgpack"), id="msgpack", marks=pytest.mark.slow),
    ],
)
def cluster(request):
    modes, serializer = request.param
    return Cluster(*modes, SERIALIZER=serializer, TEST_ROOMCAST_VERDICT_MS=60_000)


def joined(cluster, server, room, **options):
    client = cluster.client(server, replay=True, **options)
    assert client.call("do", "rejoin", "me", room) == {"reason": None}
    until(lambda: verdicts(client, room) == [None])
    return client


def test_a_client_gets_past_nan_and_is_told():
    cluster = Cluster("asgi")
    [server] = cluster.servers
    client = joined(cluster, server, "means")
    server.do("say_numbers", "means", ["1", "nan", "2"])
    until(lambda: client.received("said") == [1, 2] and verdicts(client, "means") == [None, "lost"], lambda: client.events)
    client.leave()
    server.do("say_numbers", "means", ["3", "inf", "nan", "4"])
    client.reconnect(server.url)
    client.call("do", "rejoin", "me", "means")
    until(lambda: verdicts(client, "means") == [None, "lost", "lost"], lambda: client.events)
    assert client.received("said") == [1, 2, 3, 4]


def test_a_page_whose_handshake_field_has_no_version_is_a_client_without_replay_and_causes_one_warning():
    cluster = Cluster("asgi", "threading")
    server = cluster.servers[0]
    client = cluster.client(server, auth={"roomcast": {"seen": {}, "away": 0, "was": [], "tickets": []}})
    assert client.call("do", "rejoin", "me", "plain") == {"reason": None}
    expected = []
    for sender in cluster.servers:
        value = {"~": f"AAAAAAAA.{len(expected)}"}
        expected.append(("said", [value]))
        sender.do("say", "plain", [value])
        until(lambda: len(client.events) >= len(expected), lambda: client.events)
    assert [(name, list(args)) for name, args in client.events] == expected
    until(lambda: "without replay" in server.output, lambda: server.output)
    assert server.output.count("without replay") == 1


def test_rejoin_takes_a_tuple_as_several_rooms(cluster):
    client = cluster.client(cluster.servers[0], replay=True)
    assert client.call("do", "rejoin_tuple", "me", ["one", "other"]) == {"reason": None}
    until(lambda: [verdicts(client, room) for room in ("one", "other")] == [[None]] * 2)


@pytest.mark.parametrize("number", [0, 1])
def test_rejoin_also_takes_a_tuple_as_one_room_and_warns_once(cluster, number):
    server, room = cluster.servers[number], ["chat", 70 + number]
    client, exact = cluster.client(server, replay=True), cluster.client(server, replay=True)
    assert client.call("do", "rejoin_tuple", "me", room) == exact.call("do", "rejoin_tuple", "me", room, True) == {"reason": None}
    until(lambda: len(client.received("rejoined")) == len(exact.received("rejoined")) + 2, lambda: client.events)
    client.leave()
    server.do("say", room[1], ["for an item"])
    server.do("say_to_tuple", room, ["for the tuple"])
    client.reconnect(server.url)
    assert client.call("do", "rejoin_tuple", "me", room) == {"reason": None}
    until(lambda: sorted(client.received("said")) == ["for an item", "for the tuple"], lambda: client.events)
    assert until(lambda: exact.received("said")) == ["for the tuple"]
    assert server.output.count("write `[room]` for a room that is a tuple, or `list(rooms)`") == 1


def test_rejoin_finds_the_namespace_of_its_client_and_warns_of_a_wrong_one(cluster):
    server = cluster.servers[0]
    [client] = js_clients(server.url + "/plain", replay=True, **cluster.options)
    assert [client.call("rejoin", "found"), client.call("rejoin", "missed", "/")] == [True, False]
    server.wait_for("`rejoin` has no effect, because the client is in another namespace")


def test_rejoin_only_joins_a_client_of_another_worker_and_says_so(cluster):
    own, other = cluster.servers[:2]
    client = cluster.client(own, replay=True)
    assert other.do("rejoin", client.sid, "from afar") == {"reason": "pending"}
    assert other.do("rejoin", cluster.client(own).sid, "without keepUp") == {"reason": "pending"}
    other.do("say", "from afar", ["joined"])
    until(lambda: client.received("said") == ["joined"])
    other.wait_for("`rejoin` replays nothing to a client that is connected to another worker")


def test_a_connect_handler_can_rejoin_and_emit(cluster):
    first, second, third = cluster.servers
    client = cluster.client(first, replay=True, auth={"rejoin": ["a", 5]})
    for number, server in enumerate([second, third], 1):
        until(lambda number=number: len(client.received("welcome")) == len(verdicts(client, "5")) == number, lambda: client.events)
        client.leave()
        first.do("say", 5, [f"room {number}"])
        first.do("say", None, [f"all {number}"])
        client.reconnect(server.url)
        until(lambda number=number: len(client.received("said")) == 2 * number, lambda: client.events)
    assert sorted(client.received("said")) == ["all 1", "all 2", "room 1", "room 2"]
    assert second.do("get", "verdicts") == third.do("get", "verdicts") == [None]
    client.leave()


def test_since_is_in_seconds(cluster):
    client = cluster.client(cluster.servers[0], replay=True)
    assert "expected a datetime or a Unix time in seconds" in client.call("do", "rejoin_since", "me", "rights", time.time() * 1000)


def test_a_leave_in_the_disconnect_handler_keeps_the_ticket(cluster):
    client = joined(cluster, cluster.servers[0], "tidy", transports=["websocket"])
    for turn, (server, next_server) in enumerate(zip(cluster.servers, [*cluster.servers[1:], cluster.servers[0]], strict=True), 1):
        server.do("time_out", client.sid)
        until(lambda: not client.connected)
        client.reconnect(next_server.url)
        assert client.call("do", "rejoin", "me", "tidy") == {"reason": None}
        assert client.received("said") == ["left"] * turn
    assert verdicts(client, "tidy") == [None] * 4


def test_a_connect_handler_without_auth_accepts_keep_up(cluster):
    assert js_clients(cluster.servers[0].url + "/plain", replay=True, **cluster.options)[0].connected


@pytest.mark.parametrize(("keep_missed", "reason", "said"), [(True, None, ["job"]), (False, "unkept", [])])
def test_the_messages_of_a_job_are_replayed_or_reported(cluster, keep_missed, reason, said):
    room = f"job {keep_missed}"
    client = joined(cluster, cluster.servers[0], room)
    # Without a member, a job that keeps nothing has no reason to send its message.
    cluster.servers[1].do("enter_room", "me", "/", room)
    client.leave()
    manager = f"roomcast.Manager(write_only=True, keep_missed={keep_missed}, serializer={cluster.env['SERIALIZER']!r})"
    assert python("-c", f"import roomcast; {manager}.emit('said', 'job', to={room!r})", env=cluster.env).wait() == 0
    client.reconnect(cluster.servers[2].url)
    assert client.call("do", "rejoin", "me", room) == {"reason": reason}
    assert (client.received("said"), verdicts(client, room)) == (said, [None, reason])


def test_the_browser_client_is_served(cluster):
    for server in cluster.servers:
        with urllib.request.urlopen(f"{server.url}/socket.io/roomcast/client.mjs") as response:
            assert (response.read().decode(), response.headers["Content-Type"]) == (roomcast.client.MODULE, roomcast.client.CONTENT_TYPE)
        with pytest.raises(urllib.error.HTTPError, match="304"):
            urllib.request.urlopen(urllib.request.Request(response.url, headers={"If-None-Match": response.headers["ETag"]}))
        assert server.get("/socket.io/roomcast/client.global.js") == roomcast.client.SCRIPT


def test_a_verdict_is_true_only_if_it_is_complete():
    assert roomcast.Verdict()
    assert not roomcast.Verdict("expired")


@pytest.mark.slow
def test_an_expired_message_is_reported():
    cluster = Cluster("asgi", ROOMCAST_MISSED_TIME="1s")
    [server] = cluster.servers
    client = joined(cluster, server, "room")
    client.leave()
    server.do("say", "room", ["old"])
    time.sleep(4)
    client.reconnect(server.url)
    assert client.call("do", "rejoin", "me", "room") == {"reason": "expired"}
    assert (client.received("said"), verdicts(client, "room")) == ([], [None, "expired"])


@pytest.mark.slow
def test_a_refused_client_gets_no_replay():
    cluster = Cluster("asgi")
    [server] = cluster.servers
    refusing = cluster.launch("threading", REFUSE="1").wait_until_listening()
    client = cluster.client(server, replay=True, auth={"rejoin": "room"})
    until(lambda: verdicts(client, "room"))
    client.leave()
    server.do("say", "room", ["missed"])
    client._command("open", url=refusing.url)
    until(lambda: client.errors)
    assert client.received("said") == []
    client.close()
    client.reconnect(server.url)
    until(lambda: len(verdicts(client, "room")) == 2)
    assert (client.received("said"), verdicts(client, "room")) == (["missed"], [None, None])


@pytest.mark.slow
def test_a_blocked_worker_catches_up_from_the_log_and_reports_other_losses(tmp_path):
    cluster = Cluster("threading", "asgi", ROOMCAST_QUEUE_BYTES="1MiB")
    sender, blocked = cluster.servers
    page = joined(cluster, blocked, "room")
    plain = cluster.client(blocked, auth={"join": ["room"]})
    (file := tmp_path / "blocked").touch()
    blocked.control.emit("do", "block", str(file))
    blocked.wait_for("blocked\n")
    sender.do("flood", "room", 100, 30_000)
    # The engine answers after it has received the messages, whatever the event loop does.
    assert sender.do("count", "room") == 2
    file.unlink()
    until(lambda: len(page.received("large")) >= 100)
    assert (page.received("large"), verdicts(page, "room")) == (list(range(100)), [None])

    def lost():
        return sum(event["messages"] for event in blocked.do("get", "cluster") if (event["type"], event["server"]) == ("lost", blocked.id))

    until(lambda: lost() and len(plain.received("large")) + lost() == 100, lambda: (len(plain.received("large")), lost()))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["asgi", "threading"])
def test_emits_during_a_stop_arrive_and_the_server_stays_stopped(mode):
    cluster = Cluster("asgi", mode)
    stays, stops = cluster.servers
    page = joined(cluster, stays, "talk")
    stops.control.emit("do", "stop_while_talking")
    stops.wait_for(" numbers")
    count = int(re.search(r"said (\d+) numbers", stops.output)[1])
    until(lambda: len(page.received("said")) >= count, lambda: (count, page.received("said")))
    assert page.received("said") == list(range(count))
    with pytest.raises(urllib.error.HTTPError, match="503"):
        stops.get("/socket.io/?EIO=4&transport=polling")


@pytest.mark.slow
def test_a_forked_child_does_not_hide_the_crash_of_its_worker():
    cluster = Cluster("threading", "asgi")
    stays, crashes = cluster.servers
    os.kill(crashes.do("fork"), signal.SIGKILL)
    stays.wait_for("another server is dead")
    assert "its process has ended" in stays.output


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "args"), [("threading", "--threads 100"), ("asgi", "--worker-class uvicorn_worker.UvicornWorker")])
def test_the_log_survives_a_reload_of_gunicorn(mode, args):
    server = serve("gunicorn", "features:app", *args.split(), "--graceful-timeout=120", workers=2, env={"MODE": mode, "LOAD_SECONDS": 2})

    def reload():
        server.signal(signal.SIGHUP)
        server.wait_for("Worker exiting" if mode == "threading" else "Finished server process", 2)

    assert_the_log_survives(server, reload)
    server.signal()
    assert server.wait() == 0
    assert server.tracebacks == []


def assert_the_log_survives(server, replace_workers):
    [client] = js_clients(server.url, replay=True, transports=["websocket"])
    [sender] = js_clients(server.url, transports=["websocket"])
    until(lambda: len(sender.call("do", "members")) == 2)
    assert client.call("do", "rejoin", "me", "room") == {"reason": None}
    client.leave()
    sender.call("do", "say", "room", ["before the change"])
    replace_workers()
    client.reconnect(server.url)
    client.call("do", "rejoin", "me", "room")
    until(lambda: len(verdicts(client, "room")) == 2)
    assert (client.received("said"), verdicts(client, "room")) == (["before the change"], [None, None])


RECYCLED = {
    "threads": ["threading", "gunicorn", "--threads=20", "--max-requests=30"],
    "gevent": ["gevent", "gunicorn", "--worker-class=gevent", "--max-requests=30"],
    "uvicorn-worker": ["asgi", "gunicorn", "--worker-class=uvicorn_worker.UvicornWorker", "--max-requests=30"],
    # uvicorn notices an exit only after the timeout of a ping that it has just sent.
    "uvicorn": ["asgi", "uvicorn", "--limit-max-requests=30", "--timeout-worker-healthcheck=10"],
}


@pytest.mark.parametrize("name", ["threads", *slow("gevent", "uvicorn-worker", "uvicorn")])
def test_workers_that_reach_their_limit_together_take_turns(name):
    mode, kind, *args = RECYCLED[name]
    server = serve(kind, "features:app", *args, workers=2, env={"MODE": mode, "LOAD_SECONDS": 1, "TEST_ROOMCAST_VERDICT_MS": 60_000})

    def request(_):
        with contextlib.suppress(OSError, http.client.HTTPException):
            server.get("/socket.io/roomcast/client.mjs")

    def has_replaced_all():
        list(pool.map(request, range(16)))
        return not any(is_running(pid) for pid in first)

    def replace_workers():
        first.extend(re.findall(r"(?:Booting worker with pid: |Started server process \[)(\d+)", server.output))
        until(has_replaced_all, lambda: first)

    first = []
    with ThreadPoolExecutor(8) as pool:
        assert_the_log_survives(server, replace_workers)
    assert "without its turn" not in server.output
    if "uvicorn" in name:
        assert set(re.findall(r"Finished server process \[(\d+)", server.output)[:2]) == set(first)


@pytest.mark.slow
def test_the_log_survives_a_reload_of_an_older_uvicorn(tmp_path):
    """It ends each worker before it starts the next one, and waits for none."""
    env = {"MODE": "asgi", "LOAD_SECONDS": 2, "PYTHONPATH": f"{install(tmp_path, 'uvicorn==0.40.0')}{os.pathsep}{APPS}"}
    server = serve("uvicorn", "features:app", workers=2, env=env)

    def reload():
        server.signal(signal.SIGHUP)
        server.wait_for("Finished server process", 2)
        server.wait_for("Application startup complete", 4)

    assert_the_log_survives(server, reload)


def is_running(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False
