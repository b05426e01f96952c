"""What the Redis managers do, from a server of each kind to clients on all of them."""

import contextlib
import json
import os
import re
import socket

import pytest
import socketio
from apps.puppet import ROOMS
from harness import PythonClient, cluster_name, serve, until
from puppets import MODES, Puppet, install, step, unique
from web_servers import Link

VALUES = [
    [],
    ["text \u2028 ü \U0001f600"],
    [0, False, None, "", 1.5, -(2**53)],
    [[1, [2, {"a": None}]]],
    [bytes(range(256)), {"nested": [b"one", {"deep": b"two"}]}, "after"],
    ["x" * 200_000, b"y" * 200_000],
]


@pytest.fixture(scope="module", params=["default", "msgpack", *(pytest.param(name, marks=pytest.mark.slow) for name in ["custom", "old"])])
def cluster(request, tmp_path_factory):
    env = {"ROOMCAST_CLUSTER": cluster_name(request.param)}
    if request.param == "old":
        oldest = install(tmp_path_factory.mktemp("socketio"), "python-socketio==5.10.0")
        engine = install(tmp_path_factory.mktemp("engineio"), "python-engineio==4.8.0")

        def using(*folders):
            return {**env, "PYTHONPATH": os.pathsep.join([*map(str, folders), os.environ.get("PYTHONPATH", "")])}

        puppets = [Puppet(mode, **using(oldest, engine)) for mode in MODES]
        # What pip installs for 5.10 today, and the newest of both.
        puppets += [Puppet("threading", **using(oldest)), Puppet("asgi", **env)]
    else:
        modes = list(MODES) if request.param == "default" else ["asgi", "threading"]
        puppets = [Puppet(mode, SERIALIZER=request.param, **env) for mode in modes]
    yield [puppet.wait() for puppet in puppets]
    assert [text for puppet in puppets for text in puppet.server.tracebacks] == []
    for puppet in puppets:
        puppet.control.close()
        puppet.server.kill()


def arguments(client, event):
    return [args for name, args in client.events if name == event]


def test_every_client_gets_all_data_once_and_in_order(cluster):
    clients = [puppet.connect() for puppet in cluster]
    for source in cluster:
        event = unique("data")
        assert source.do(*(step("emit", event, arguments=value) for value in VALUES)) == [None] * len(VALUES)
        source.settle(clients)
        assert [arguments(client, event) for client in clients] == [VALUES] * len(clients)


def test_empty_bytes_arrive_and_a_message_that_is_too_large_reaches_only_local_clients(cluster):
    clients = [puppet.connect() for puppet in cluster]
    # Engine.IO 4.8 cannot take empty bytes from a client under ASGI, so the server makes them.
    empty, large = cluster[0].do(step("emit_bytes", "size", 0), step("emit_bytes", "size", 17 << 20))
    assert empty is None
    assert large.startswith("Error: ") and "ROOMCAST_MAX_FRAME_BYTES" in large
    cluster[0].settle(clients)
    assert [list(map(len, client.received("size"))) for client in clients] == [[0, 17 << 20]] + [[0]] * (len(clients) - 1)


def test_concurrent_emits_keep_their_attachments_and_order(cluster):
    clients = [puppet.connect("busy") for puppet in cluster]
    tasks = [(source, unique("task")) for source in cluster for _ in range(3)]
    for result in [source.control.begin_call("do", [["emit_many", [event, 30, "busy"], {}]]) for source, event in tasks]:
        assert result() == [None]
    until(lambda: all(len(client.events) >= 30 * len(tasks) for client in clients), lambda: clients)
    for client in clients:
        for _, event in tasks:
            assert client.received(event) == [[event.encode(), bytes([number])] for number in range(30)]


def test_rooms_ids_and_skip_sid_select_the_recipients(cluster):
    a, b, c = ([puppet.connect(*rooms) for puppet in cluster] for rooms in [["red"], ["red", "blue"], []])
    everyone = a + b + c
    for index, source in enumerate(cluster):
        cases = [
            ({"to": "red"}, a + b),
            ({"room": "blue"}, b),
            ({"to": ["red", "blue", "nobody"]}, a + b),
            ({"to": "nobody"}, []),
            ({"to": [client.sid for client in c]}, c),
            ({"to": "red", "skip_sid": [client.sid for client in b]}, a),
            ({"to": "red", "ignore_queue": True}, [a[index], b[index]]),
            *(({"to": client.sid}, [client]) for client in c),
            *(({"to": client.sid, "skip_sid": client.sid}, []) for client in c),
            *(({"skip_sid": client.sid}, [other for other in everyone if other is not client]) for client in c),
        ]
        event = unique("selected")
        source.do(*(step("emit", event, number, **options) for number, (options, _) in enumerate(cases)))
        source.settle(everyone)
        for client in everyone:
            assert client.received(event) == [number for number, (_, recipients) in enumerate(cases) if client in recipients]


def test_any_hashable_value_is_a_room_of_its_own(cluster):
    rooms = [f"@{number}" for number in range(len(ROOMS))]
    halves = [rooms[0::2], rooms[1::2]]
    clients = [(puppet, puppet.connect(*half), half) for puppet in cluster for half in halves]
    for source in cluster:
        event = unique("room")
        assert source.do(*(step("emit", event, f"to {room}", to=[room]) for room in rooms)) == [None] * len(rooms)
        source.settle([client for _, client, _ in clients])
        for _, client, half in clients:
            assert client.received(event) == [f"to {room}" for room in half]
    for puppet, client, half in clients:
        assert puppet.rooms(client.sid) == sorted(half)

    source = cluster[0]
    source.do(*(step("close_room", room) for room in halves[0]))
    source.do(*(step("enter_room", client.sid, room) for _, client, half in clients if half is halves[0] for room in halves[1]))
    source.do(*(step("emit", "moved", f"to {room}", to=[room]) for room in rooms))
    source.settle([client for _, client, _ in clients])
    for puppet, client, _ in clients:
        assert client.received("moved") == [f"to {room}" for room in halves[1]]
        assert len(puppet.rooms(client.sid)) == len(halves[1])


def test_enter_leave_and_close_work_for_clients_of_other_servers(cluster):
    clients = [puppet.connect() for puppet in cluster]
    bystanders = [puppet.connect("kept") for puppet in cluster]
    for source in cluster:
        room = unique("room")
        source.do(*(step("enter_room", client.sid, name) for client in clients for name in [room, "kept"]), step("emit", room, 1, to=room))
        source.settle(clients)
        for puppet, client in zip(cluster, clients, strict=True):
            assert puppet.rooms(client.sid) == ["kept", room]
            assert puppet.members(room) == [client.sid]
        source.do(*(step("leave_room", client.sid, "kept") for client in clients), step("emit", room, 2, to="kept"))
        source.do(step("close_room", room), step("emit", room, 3, to=room))
        source.settle(clients + bystanders)
        assert [client.received(room) for client in clients + bystanders] == [[1]] * len(clients) + [[2]] * len(bystanders)
        assert [puppet.rooms(client.sid) for puppet, client in zip(cluster, clients, strict=True)] == [[]] * len(clients)


def test_another_server_cannot_close_the_room_of_a_client(cluster):
    source, target = cluster[:2]
    client = target.connect()
    assert target.close_room(client.sid) == "ValueError: cannot close a sid room"
    source.close_room(client.sid)
    source.settle([client])
    assert source.call("echo", "still there", to=client.sid) == "still there"
    assert target.members(client.sid) == [client.sid]


def test_disconnect_delivers_earlier_events_and_runs_the_handler_once(cluster):
    bystanders = [puppet.connect() for puppet in cluster]
    for source in cluster:
        clients = [puppet.connect("doomed") for puppet in cluster]
        source.do(step("emit", "bye", to="doomed"), *(step("disconnect", client.sid) for client in clients), step("disconnect", "unknown"))
        for puppet, client in zip(cluster, clients, strict=True):
            until(lambda client=client: client.disconnects, client)
            until(lambda puppet=puppet: puppet.members("doomed") == [])
            assert (client.received("bye"), puppet.disconnects(client.sid)) == ([None], 1)
    assert all(client.connected for client in bystanders)


def test_callbacks_and_call_return_the_answer(cluster):
    clients = [puppet.connect("asked") for puppet in cluster]
    values = VALUES[:-1]
    for source in cluster:
        for client in clients:
            answers = source.do(*(step("call", "echo", arguments=value, to=client.sid) for value in values))
            assert answers == [value[0] if len(value) == 1 else value or None for value in values]
        label = unique("callback")
        source.emit("echo", arguments=[1, b"two"], to="asked", callback=label)
        until(lambda source=source, label=label: len(source.answers(label)) >= len(clients))
        assert source.answers(label) == [[1, b"two"]] * len(clients)


def test_a_call_without_an_answer_times_out_and_is_forgotten(cluster):
    source, target = cluster[:2]
    client = target.connect()
    client.sio._handle_event = lambda *event: client.events.append(event)
    assert source.call("echo", to=client.sid, timeout=0.1) == "TimeoutError: "
    until(lambda: client.events)
    until(lambda: target.callbacks(client.sid) == 0)


def test_unanswered_callbacks_do_not_block_others(cluster):
    source, target = cluster[:2]
    silent = target.connect()
    silent.sio._handle_event = lambda *event: silent.events.append(event)
    assert set(source.do(*[step("emit", "echo", to=silent.sid, callback="never")] * 1500)) == {None}
    until(lambda: len(silent.events) == 1500, silent)
    assert source.call("echo", 1, to=target.connect().sid) == 1


@pytest.mark.slow
def test_a_client_that_never_acknowledges_does_not_use_up_the_requests():
    """Together, the sources exceed the limit of the client's server, and the first one its own."""
    first, second, target = [puppet.wait() for puppet in [Puppet("asgi", ROOMCAST_CLUSTER=cluster_name("unanswered")) for _ in range(3)]]
    silent = target.connect()
    silent.sio._handle_event = lambda *event: silent.events.append(event)
    good = target.connect()
    for count, source in enumerate([first] * 17 + [second] * 4, 1):
        assert source.emit_unanswered(1000, silent.sid) is None
        until(lambda count=count: len(silent.events) == 1000 * count, silent)
    for source in (first, second):
        assert (source.call("echo", 1, to=good.sid), source.count()) == (1, 2)
    for puppet in (first, target):
        puppet.server.wait_for("too many emits wait for acknowledgements")


@pytest.mark.slow
def test_an_acknowledgement_that_is_too_large_is_reported_on_both_servers():
    source, target = [
        puppet.wait() for puppet in [Puppet("asgi", ROOMCAST_CLUSTER=cluster_name("large"), MAX_UPLOAD="inf") for _ in range(2)]
    ]
    client = PythonClient(target.server.url, transports=["polling"])
    client.sio.on("large", lambda: "x" * (17 << 20))
    source.emit("large", to=client.sid, callback="never")
    target.server.wait_for("dropped a client's acknowledgement for another server")
    source.server.wait_for("an emit's callback lacks the responses of")


def test_a_forwarded_request_passes_without_a_limit_and_a_refusal_has_cors_headers():
    owner, other = [
        puppet.wait() for puppet in [Puppet("asgi", ROOMCAST_CLUSTER=cluster_name("unlimited"), MAX_UPLOAD="inf") for _ in range(2)]
    ]
    path = "/socket.io/?EIO=4&transport=polling"
    path += "&sid=" + json.loads(owner.server.get(path)[1:])["sid"]
    origin = {"Origin": other.server.url}
    with contextlib.closing(Link("127.0.0.1", other.server.port)) as link:
        responses = [link.fetch("POST", path, b"40", origin)]
        owner.server.kill()
        responses.append(link.fetch("POST", path, b"40", origin))
    headers = [[it.getheader(f"Access-Control-Allow-{name}") for name in ("Origin", "Credentials")] for it in responses]
    assert ([it.status for it in responses], headers) == ([200, 400], [[other.server.url, "true"]] * 2)


def test_namespaces_are_separate(cluster):
    main = [puppet.connect("shared") for puppet in cluster]
    for source in cluster:
        other = [puppet.connect("shared", namespace="/other") for puppet in cluster]
        event = unique("where")
        source.do(
            step("emit", event, "main", to="shared"),
            step("emit", event, b"other", to="shared", namespace="/other"),
            step("emit", event, "unknown", namespace="/unknown"),
            step("close_room", "shared", namespace="/other"),
            step("emit", event, "closed", to="shared", namespace="/other"),
            *(step("disconnect", client.sid) for client in other),
        )
        assert [source.call("echo", 1, to=client.sid, namespace="/other") for client in other] == [1] * len(other)
        source.settle(main + other)
        assert [client.received(event) for client in main + other] == [["main"]] * len(main) + [[b"other"]] * len(other)
        source.do(*(step("disconnect", client.sid, namespace="/other") for client in other))
        until(lambda other=other: not any(client.connected for client in other))


def test_a_refused_client_leaves_its_rooms(cluster):
    watcher = cluster[0].connect("watchers")
    for count, puppet in enumerate(cluster, 1):
        client = socketio.Client(serializer=puppet.serializer, handle_sigint=False, request_timeout=60)
        client.connect(puppet.server.url, transports=["websocket"], auth={"rooms": ["secret"], "refuse": True}, wait=False)
        until(lambda count=count: len(watcher.received("refusing")) == count)
        until(lambda puppet=puppet: puppet.members("secret") == [])
        client.eio.disconnect(abort=True)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["asgi", "threading"])
def test_the_admin_ui_sees_rooms_and_events(mode):
    puppet = Puppet(mode, ADMIN="1").wait()
    admin = puppet.connect(namespace="/admin")
    client = puppet.connect("first")
    puppet.do(step("leave_room", client.sid, "first"), step("emit", "hello", to=client.sid))
    until(lambda: client.received("hello"))

    def reports():
        return {name for name, args in admin.events.copy() if client.sid in args and {"first", "hello"} & set(map(str, flatten(args)))}

    until(lambda: reports() >= {"room_joined", "room_left", "event_sent"}, reports)


@pytest.mark.slow
def test_each_preloaded_worker_has_its_own_id_in_the_admin_ui():
    server = serve(*MODES["threading"], "--preload", env={"MODE": "threading", "ADMIN": 1})
    [host_id] = PythonClient(server.url, transports=["websocket"]).call("do", [["host_id", [], {}]])
    assert host_id == socket.gethostname() + "-" + re.search(r"Booting worker with pid: (\d+)", server.output)[1]


def flatten(values):
    return [item for value in values for item in (value if isinstance(value, list) else [value])]
