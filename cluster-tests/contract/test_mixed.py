"""Python, Node.js and Rust servers share one cluster: each operation selects the same clients, from every source on every server."""

import itertools
import json

import pytest
from harness import REPOSITORY, PythonClient, until
from languages import SECRET, needs_rust, start_servers
from puppets import Puppet, step, unique

VECTORS = json.loads((REPOSITORY / "cluster-tests/vectors/command.json").read_text())
SELECTIONS = [(case["rooms"], case["except"], case["selected"]) for case in VECTORS["selections"]]
SERVERS = ["asyncio", "threads", "Node.js", "Rust"]
PAIRS = [pair for pair in itertools.product(SERVERS, repeat=2) if len({"Node.js", "Rust"}.intersection(pair)) == 1 and pair[0] != pair[1]]

pytestmark = needs_rust


class Foreign:
    """A Node.js or Rust server."""

    def __init__(self, server):
        self.url = f"http://{server.address}"

    def wait(self):
        self.control = self.connect("control")
        return self

    def connect(self, *rooms):
        return PythonClient(self.url, transports=["websocket"], auth={"rooms": rooms})

    def order(self, op, name, rooms, skipped=(), **fields):
        return self.control.call("adapter", {"op": op, "name": name, "rooms": rooms, "except": [*skipped, "control"], **fields})


class Python(Puppet):
    def order(self, op, name, rooms, skipped=(), args=()):
        steps = {
            "emit": [step("emit", name, arguments=list(args), to=rooms or None, skip_sid=list(skipped))],
            "ask": [step("emit", name, arguments=list(args), to=rooms or None, skip_sid=list(skipped), callback=name)],
            "join": [step("enter_room", sid, name) for sid in rooms],
            "leave": [step("leave_room", sid, name) for sid in rooms],
            "disconnect": [step("disconnect", sid) for sid in rooms],
        }[op]
        assert self.do(*steps) == [None] * len(steps)


@pytest.fixture(scope="module")
def cluster():
    foreign = start_servers(*SERVERS[2:], program="scenes")
    env = {"ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": ",".join(server.listen for server in foreign), "ROOMCAST_LISTEN": "127.0.0.1:0"}
    servers = [Python("asgi", **env), Python("threading", **env), *map(Foreign, foreign)]
    clients = [server.wait().connect() for server in servers]
    for source in servers:
        event = unique("linked")
        until(lambda source=source, event=event: [source.order("emit", event, [])] and all(client.received(event) for client in clients))
    for client in clients:
        client.sio.disconnect()
    return dict(zip(SERVERS, servers, strict=True))


def settle(source, clients):
    end = unique("end")
    source.order("emit", end, [])
    until(lambda: all(client.received(end) or not client.connected for client in clients), lambda: clients)


def answer_with_id(client):
    record = client._on_event
    client.sio.on("*", lambda *event: (record(*event), client.sid)[1])
    return client


@pytest.mark.parametrize(("source", "target"), PAIRS)
def test_operations_select_the_same_clients(cluster, source, target):
    source, target = cluster[source], cluster[target]
    pair = unique("pair")
    clients = {name: answer_with_id(target.connect(*rooms)) for name, rooms in {"a": [pair], "b": [pair], "c": []}.items()}
    names = {"pair": pair, **{name: client.sid for name, client in clients.items()}}

    def who(holds):
        return "".join(name for name, client in clients.items() if holds(client))

    def among(ids):
        # Rust servers know the first 16 characters of an id.
        return who(lambda client: client.sid[:16] in {sid[:16] for sid in ids})

    def reached(rooms, skipped, expected):
        said, asked, joined, left = (unique(name) for name in ["said", "asked", "joined", "left"])
        result = {}
        source.order("emit", said, rooms, skipped)
        if rooms:
            answers = source.order("ask", asked, rooms, skipped)
            if isinstance(source, Python):
                until(lambda: len(source.answers(asked)) >= len(expected))
                answers = [sid for [sid] in source.answers(asked)]
            result["ask"] = among(answers)
        if isinstance(source, Foreign):
            result["fetch"] = among(source.order("fetch", "", rooms, skipped))
        # Python's commands take one id.
        has_commands = isinstance(source, Foreign) or not (skipped or pair in rooms)
        if has_commands:
            source.order("join", left, [client.sid for client in clients.values()])
            source.order("join", joined, rooms, skipped)
            source.order("leave", left, rooms, skipped)
            for room in [joined, left]:
                source.order("emit", room, [room])
        settle(source, clients.values())
        result["emit"] = who(lambda client: len(client.received(said)) == 1)
        if has_commands:
            result |= {"join": who(lambda client: client.received(joined)), "leave": who(lambda client: not client.received(left))}
        return result

    for rooms, skipped, expected in SELECTIONS:
        result = reached([names[name] for name in rooms], [names[name] for name in skipped], expected)
        assert (rooms, skipped, result) == (rooms, skipped, dict.fromkeys(result, expected))

    if isinstance(source, Python):
        source.do(step("close_room", pair), step("emit", "closed", to=pair))
    source.order("disconnect", "", [names["c"]])
    until(lambda: not clients["c"].connected)
    settle(source, clients.values())
    assert (who(lambda client: client.connected), who(lambda client: client.received("closed"))) == ("ab", "")


@pytest.mark.parametrize("target", SERVERS[1:])
@pytest.mark.parametrize("case", VECTORS["commands by id"], ids=lambda case: case["id"])
def test_a_command_by_id_selects_no_room(cluster, target, case):
    source = cluster["asyncio"]
    pair, joined, left = (unique(name) for name in ["pair", "joined", "left"])
    clients = {name: cluster[target].connect(left, *rooms) for name, rooms in {"a": [pair], "b": [pair], "c": []}.items()}
    sid = {"pair": pair, **{name: client.sid for name, client in clients.items()}}.get(case["id"], case["id"])

    def who(holds):
        return "".join(name for name, client in clients.items() if holds(client))

    for op, name, rooms in [("join", joined, [sid]), ("leave", left, [sid]), ("emit", joined, [joined]), ("emit", left, [left])]:
        source.order(op, name, rooms)
    settle(source, clients.values())
    source.order("disconnect", "", [sid])
    until(lambda: not any(clients[name].connected for name in case["selected"]), lambda: clients)
    settle(source, clients.values())
    found = [who(lambda it: it.received(joined)), who(lambda it: not it.received(left)), who(lambda it: not it.connected)]
    assert found == [case["selected"]] * 3


def test_binary_data_and_numeric_rooms_cross_languages(cluster):
    data = [b"\x00\xff", {"nested": [b"more"], "text": "ü"}]
    numbered = [cluster[name].connect(7) for name in ["asyncio", "threads", "Node.js"]]
    everyone = [*numbered, cluster["Rust"].connect("7")]
    textual = cluster["asyncio"].connect("7")
    for source in [cluster["asyncio"], cluster["Node.js"]]:
        event = unique("data")
        source.order("emit", event, [7], args=data)
        settle(source, [*everyone, textual])
        assert [[args for name, args in client.events if name == event] for client in everyone] == [[data]] * len(everyone)
        assert textual.received(event) == []
    assert [cluster["threads"].call("echo", arguments=data, to=client.sid) for client in everyone] == [data] * len(everyone)
    assert cluster["Node.js"].order("ask", "echo", [numbered[0].sid], args=data[:1]) == data[:1]


def test_node_fetches_the_rooms_of_a_python_client_with_their_types(cluster):
    client = cluster["asyncio"].connect(4201, "4202", 4203, "4203")
    assert set(cluster["Node.js"].order("rooms", "", [4201])) - {client.sid} == {4201, "4202", 4203, "4203"}
    client.sio.disconnect()
