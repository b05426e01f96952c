"""Counts, lists and presence of clients; members, cluster events and server events."""

import contextlib
import signal
import time

import pytest
import roomcast
import socketio
from features import Cluster
from harness import APPS, WebServer, free_port, js_clients, until
from roomcast._events import from_json


@pytest.fixture(
    scope="module",
    params=[
        pytest.param((["asgi", "threading", "gevent"], "default"), id="json"),
        pytest.param((["gevent", "asgi", "threading"], "msgpack"), id="msgpack", marks=pytest.mark.slow),
    ],
)
def cluster(request):
    modes, serializer = request.param
    return Cluster(*modes, SERIALIZER=serializer)


def shows(client, room, expected):
    def last():
        return [None, *(entries for name, entries in client.received("list") if name == room)][-1]

    until(lambda: last() == expected, lambda: client.events)


def test_every_server_counts_and_lists_all_clients(cluster):
    clients = [cluster.client(server, auth={"join": ["counted", server.id], "data": {"at": server.id}}) for server in cluster.servers]
    expected = [
        {"sid": client.sid, "server": server.id, "data": {"at": server.id}, "rooms": sorted([client.sid, "counted", server.id])}
        for client, server in zip(clients, cluster.servers, strict=True)
    ]
    for server in cluster.servers:
        assert [server.do("count", room) for room in ["counted", ["s0", "s1", "counted"], ["s0", "s1"], "empty", [], None]] == [
            3,
            3,
            2,
            0,
            0,
            6,
        ]
        assert sorted(server.do("clients", "counted"), key=lambda client: client["server"]) == expected
        assert server.do("count", None, "/other") == 0


@pytest.mark.slow
def test_a_count_without_a_timeout_waits_through_a_stall():
    cluster = Cluster("asgi", "asgi")
    caller, stalled = cluster.servers
    cluster.client(stalled, auth={"join": ["game"]})
    assert caller.do("count", "game") == 1
    stalled.signal(signal.SIGSTOP)
    count = caller.control.begin_call("do", "count", "game")
    # Beyond the request timeout, and the time after which it seems dead.
    time.sleep(8)
    stalled.signal(signal.SIGCONT)
    assert count() == 1


def test_a_disconnect_handler_does_not_count_its_own_client(cluster):
    tabs = [cluster.client(server, auth={"join": ["tabs"]}, transports=["websocket"]) for server in cluster.servers]
    for remaining, tab, server in zip([2, 1, 0], tabs, cluster.servers, strict=True):
        tab.leave()
        assert until(lambda server=server: server.do("get", "tabs")) == [[remaining, remaining]]


def test_the_name_of_a_room_is_no_sid(cluster):
    first, second, _ = cluster.servers
    member = cluster.client(second, auth={"join": ["crowd"]})
    first.do("enter_room", "crowd", "/", "staff")
    first.do("leave_room", "crowd", "/", "crowd")
    first.do("disconnect", "crowd")
    first.do("say", "crowd", ["still here"])
    until(lambda: member.received("said"))
    assert [first.do("count", room) for room in ["crowd", "staff"]] == [1, 0]
    assert member.call("do", "count", "crowd") == 1


def test_data_is_checked(cluster):
    first, second, _ = cluster.servers
    assert "16384" in first.do("set_data", "me", "x" * 16384)
    assert first.do("set_data", second.control.sid, {}).startswith("KeyError")
    assert first.do("set_data", "me", {"bytes": b"1"}).startswith("TypeError")


def test_a_watch_follows_the_clients_of_all_servers(cluster):
    first, second, third = cluster.servers
    ann = cluster.client(first, auth={"join": ["watched"], "data": {"user": "ann"}})
    cluster.client(second, auth={"join": ["watched"]})
    for server in cluster.servers:
        assert server.do("watch", "watched", "user") == [{"ann": [ann.sid]}, 2]

    def expect(entries, count):
        for server in cluster.servers:
            until(lambda server=server: server.do("watched") == [entries, count], lambda server=server: server.do("watched"))

    tab = cluster.client(third, auth={"join": ["watched"], "data": {"user": "ann"}})
    expect({"ann": [ann.sid, tab.sid]}, 3)
    ann.leave()
    expect({"ann": [tab.sid]}, 2)
    tab.call("do", "set_data", "me", {"user": 7.0})
    expect({"7": [tab.sid]}, 2)
    for server in cluster.servers:
        changes = [(change["type"], change["key"]) for change in server.do("get", "changes")]
        assert (changes[:2], sorted(changes[2:])) == ([("changed", "ann")] * 2, [("came", "7"), ("left", "ann")])
        assert server.do("get", "counts") == [3, 2]
    first.do("unwatch")
    tab.leave()
    until(lambda: second.do("watched") == [{}, 1])
    assert first.do("watched") == [{"7": [tab.sid]}, 2]


def test_clients_see_only_the_selected_fields(cluster):
    client = cluster.client(
        cluster.servers[0], presence="cards", auth={"join": [7], "data": {"user": "bob", "colour": "red", "token": "t"}}
    )
    shows(client, "7", {"bob": {"colour": "red"}})


def test_a_refused_client_gets_no_list(cluster):
    [client] = js_clients(cluster.servers[0].url, wait=False, auth={"join": ["hall 2"], "refuse": True}, **cluster.options)
    until(lambda: client.errors)
    client._command("open", url=cluster.servers[0].url)
    assert client.events == []


def test_inform_presence_checks_its_arguments():
    manager = roomcast.Manager()
    with pytest.raises(ValueError, match="rooms or prefix"):
        manager.inform_presence("people")
    with pytest.raises(roomcast.Error, match="reserved"):
        manager.inform_presence("disconnect", "lobby")
    with pytest.raises(TypeError, match="key"):
        manager.inform_presence("people", "lobby", key=lambda client: client)
    assert manager.members() == []


def test_server_events_arrive_in_order_and_are_answered(cluster):
    for sender in cluster.servers:
        others = [server for server in cluster.servers if server is not sender]
        sender.do("send_notes", 50)
        # Handlers run one at a time, so the answer comes after all notes.
        assert sender.do("call_servers", "divide", [1, 4]) == {server.id: 0.25 for server in others}
        for server in others:
            assert [data for id, data in server.do("get", "notes") if id == sender.id and data != "greeting"] == list(range(50))
        assert sender.do("call_servers", "unknown") == {}
    failed = cluster.servers[0].do("call_servers", "divide", [1, 0])
    assert (sorted(failed["missing"]), failed["partial"]) == (["s1", "s2"], {})
    assert "s1: it failed" in failed["text"]
    cluster.servers[1].wait_for("ZeroDivisionError")


def test_a_short_lived_room_gets_its_result_before_a_server_event(cluster, tmp_path):
    for member, worker in zip(cluster.servers, [*cluster.servers[1:], cluster.servers[0]], strict=True):
        client = cluster.client(member)
        expected = []
        for job in range(5):
            room = f"job {job} of {member.id}"
            arguments = [client.sid, room, str(tmp_path / room)]
            finished = worker.control.begin_call("do", "finish_job", *arguments)
            worker.wait_for(f"waits for {room}")
            member.do("begin_job", *arguments)
            finished()
            until(lambda client=client, job=job: client.received("result").count("end") > job, lambda client=client: client.events)
            expected += [room, "end"]
        assert client.received("result") == expected


@pytest.mark.parametrize("is_routed", [False, True])
@pytest.mark.parametrize("keep_up", [False, True])
def test_a_server_event_divides_the_broadcasts_for_a_join_in_its_handler(cluster, tmp_path, is_routed, keep_up):
    for member, sender in zip(cluster.servers, [*cluster.servers[1:], cluster.servers[0]], strict=True):
        room = f"{member.id} {is_routed} {keep_up}"
        client = cluster.client(member, replay=keep_up)
        if is_routed:
            cluster.client(member, auth={"join": [room]})
        with blocked(member, tmp_path / member.id):
            sender.do("invite", client.sid, room, f"other {room}")
            # Longer than the grace period of a join.
            time.sleep(0.2)
        until(lambda client=client: len(client.received("said")) >= 2, lambda client=client: client.events)
        sender.do("say", room, ["end"])
        until(lambda client=client: "end" in client.received("said"), lambda client=client: client.events)
        assert client.received("said") == [f"first {room}", f"second {room}", "end"]


def test_a_slow_handler_joins_from_then_on(cluster):
    member, sender = cluster.servers[:2]
    client, _ = [cluster.client(member, auth={"join": ["muted"]}) for _ in range(2)]
    sender.do("mute_and_say", client.sid, "muted")
    # Handlers run one at a time.
    sender.do("call_servers", "divide", [1, 1])
    sender.do("say", "muted", ["end"])
    until(lambda: client.received("said"))
    assert client.received("said") == ["end"]


def test_a_join_that_lacks_broadcasts_of_a_blocked_server_is_logged(cluster, tmp_path):
    member, sender = cluster.servers[:2]
    client = cluster.client(member)
    listener = cluster.client(member, auth={"join": ["flooded"]})
    with blocked(member, tmp_path / "block"):
        sender.do("invite", client.sid, "flooded", "flooded too", 33)
    member.wait_for("may lack broadcasts")
    until(lambda: all("second flooded" in it.received("said") for it in [client, listener]))


@contextlib.contextmanager
def blocked(server, path):
    path.touch()
    count = server.output.count("blocked\n")
    finished = server.control.begin_call("do", "block", str(path))
    server.wait_for("blocked\n", count + 1)
    yield
    path.unlink()
    finished()


def test_a_server_event_cannot_pass_for_a_request_of_roomcast(cluster):
    assert "reserved for roomcast" in cluster.servers[0].do("call_servers", "\0heir")


def test_a_broadcast_has_one_recovery_offset_on_all_nodejs_servers():
    """Otherwise a client that moves between them gets it twice."""
    cluster = Cluster("asgi")
    [sender] = cluster.servers
    envs = [cluster.env | {"ROOMCAST_LISTEN": f"127.0.0.1:{cluster.first_port + number}"} for number in [1, 2]]
    servers = [WebServer("node", APPS / "recovering.mjs", port=free_port(), env=env) for env in envs]
    clients = [cluster.client(server.wait_until_listening()) for server in servers]
    until(lambda: sender.do("count", "lobby") == 2)
    sender.do("say", "lobby", ["hello"])
    [(_, first)], [(_, second)] = [until(client.events.copy) for client in clients]
    assert first == second
    assert "@" in first[-1]


def test_a_cancelled_handler_does_not_stop_later_ones(cluster):
    for sender in cluster.servers[:2]:
        sender.do("emit_to_servers", "cancel")
        assert list(sender.do("call_servers", "divide", [1, 2]).values()) == [0.5, 0.5]


@pytest.mark.parametrize("handler", ["connect", pytest.param("disconnect", marks=pytest.mark.slow)])
def test_a_failed_handler_leaves_no_client_behind(cluster, handler):
    auth = {"join": [handler], "fail": handler}
    failures = [server.output.count("the database is down") for server in cluster.servers]
    clients = [js_clients(server.url, wait=handler != "connect", auth=auth, **cluster.options)[0] for server in cluster.servers]
    for client, server, before in zip(clients, cluster.servers, failures, strict=True):
        if handler == "disconnect":
            client.leave()
        server.wait_for("the database is down", before + 1)
    until(lambda: cluster.servers[0].do("count", handler) == 0)


def test_a_server_hears_of_others_that_come_and_go():
    cluster = Cluster("asgi", ASK_ON_JOIN="1")
    [first] = cluster.servers
    second = cluster.attach(cluster.launch("threading"))
    address = f"127.0.0.1:{cluster.first_port + 1}"
    until(lambda: first.do("members")[1:] == [{"id": "s1", "address": address, "state": "live"}])
    # The first server has emitted this as soon as it knew the second one.
    until(lambda: second.do("get", "notes") == [["s0", "greeting"]])
    until(lambda: [server.do("get", "answers") for server in [first, second]] == [[{"s1": 0.5}], [{"s0": 0.5}]])
    second.signal()
    until(lambda: first.do("get", "cluster")[-1]["type"] == "leave")
    events = [(event["type"], event["server"], event["address"]) for event in first.do("get", "cluster") if event["type"] != "state"]
    assert events == [("join", "s1", address), ("leave", "s1", None)]


@pytest.mark.slow
def test_a_count_names_the_server_that_does_not_respond():
    first, second = Cluster("threading", "asgi").servers
    first.do("enter_room", "me", "/", "room")
    second.do("enter_room", "me", "/", "room")
    second.signal(signal.SIGSTOP)
    until(lambda: first.do("count_briefly", "room") == {"missing": ["s1"], "partial": 1, "text": "no result from the servers s1"})
    second.signal(signal.SIGCONT)
    until(lambda: first.do("count_briefly", "room") == 2)


def test_large_integers_and_deep_data_arrive_unchanged(cluster):
    one, other = cluster.servers[:2]
    source = "{'user': 2**100 + 1, 'deep': __import__('json').loads('[' * 200 + ']' * 200)}"
    value = eval(source)
    client = cluster.client(other, auth={"join": ["exact"]})
    client.call("do", "set_evaluated", "me", source)
    assert one.do("show", f"manager.call_servers('evaluate', {source!r})").count(repr(value)) == len(cluster.servers) - 1
    assert f"data={value!r}" in one.do("show", "manager.clients('exact')")
    assert one.do("watch", "exact", "user") == [{str(value["user"]): [client.sid]}, 1]
    assert f"data={value!r}" in one.do("show", "watches['list'].entries")
    one.do("unwatch")


def test_an_integer_beyond_the_digit_limit_does_not_fail_a_list():
    assert from_json(b'[1, "a", %b]' % (b"9" * 5000))[:2] == [1, "a"]


def test_the_argument_rebalance_takes_a_name_or_false():
    with pytest.raises(TypeError, match="invalid argument rebalance: expected a string"):
        roomcast.Manager(rebalance=True)
    manager = roomcast.Manager(rebalance="my pool", find_workers=False, handle_shutdown=False)
    socketio.Server(client_manager=manager, async_mode="threading")
    with pytest.raises(roomcast.StartError, match='invalid pool name "my pool"'):
        manager.start()
    roomcast.Manager(rebalance=False).exempt_from_rebalancing("gone")
