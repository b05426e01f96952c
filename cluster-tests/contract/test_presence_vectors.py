"""Servers of all three languages pass `cluster-tests/vectors/presence.json`. Python and Node.js also share queries and server events.

A vector is a list of steps, each by one client. `server` is an index into the cluster, modulo its size, and `reconnect` uses the data and
the rooms of `connect` again. `then` has for some rooms the clients by key and their count, as every server watches them, and the list that
`listPresence` shows each member, or null if none may. The key is the field `user`, and clients see the rooms whose names begin with `hall`.
"""

import dataclasses
import json

import pytest
from harness import REPOSITORY, until
from languages import PYTHON_MODES, needs_rust
from stage import Cluster, Server

pytestmark = needs_rust
VECTORS = json.loads((REPOSITORY / "cluster-tests/vectors/presence.json").read_text(encoding="utf-8"))
ROOMS = sorted({room for vector in VECTORS for step in vector["steps"] for room in step["then"]})
MIXED = [
    pytest.param(("asyncio", "Node.js"), id="python+nodejs"),
    pytest.param(("threads", "Node.js", "Rust"), id="python+nodejs+rust", marks=pytest.mark.slow),
]
ALONE = [
    pytest.param(tuple(PYTHON_MODES), id="python", marks=pytest.mark.slow),
    pytest.param(("Node.js", "Node.js"), id="nodejs", marks=pytest.mark.slow),
    pytest.param(("Rust", "Rust"), id="rust", marks=pytest.mark.slow),
]


@pytest.fixture(scope="module")
def cluster(request):
    """Each server reports its watches to its `control` client."""
    cluster = Cluster(*request.param)
    for server in cluster.servers:
        server.control.call("join", "controls")
        for room in ["controls", *ROOMS]:
            server.control.emit("watch", room)
    for server in cluster.servers:
        becomes(lambda server=server: watched(server, "count", "controls"), len(request.param), f"the servers that {server.id} hears")
        for room in ROOMS:
            becomes(lambda server=server, room=room: [watched(server, what, room) for what in ["list", "count"]], [{}, 0], room)
    return cluster


def watched(server, what, room):
    return [None, *(report["value"] for report in server.control.received(f"watched {what}") if report["room"] == room)][-1]


def connect(cluster, server, data, rooms):
    return cluster.client(server, presence="people", auth={"data": data, "join": rooms})


def becomes(actual, expected, what):
    until(lambda: actual() == expected, lambda: f"{what}: {actual()} instead of {expected}")


def by_sid(clients):
    return sorted(clients, key=lambda client: client["sid"])


@dataclasses.dataclass
class Player:
    """A client of a vector."""

    client: object
    server: Server
    data: dict
    first_data: dict

    def forget_lists(self, room=None):
        """Its next list must be a new and complete one."""
        for event in self.client.events.copy():
            name, args = event
            if room in (None, args[0][0] if name == "list" else args[2]):
                self.client.events.remove(event)

    def shown(self, room):
        """What `listPresence` shows, once the server has sent a complete list."""
        has_snapshot = any(name == "people" and args[1:] == [True, room] for name, args in self.client.events.copy())
        return [None, *(entries for name, entries in self.client.received("list") if name == room and has_snapshot)][-1]


class Play:
    def __init__(self, cluster, rotation):
        self.cluster = cluster
        self.servers = cluster.servers[rotation:] + cluster.servers[:rotation]
        self.players = {}

    def act(self, step):
        server = self.servers[step.get("server", 0) % len(self.servers)]
        player = self.players.get(step["client"])
        match step["do"]:
            case "connect":
                client = connect(self.cluster, server, step["data"], step["rooms"])
                self.players[step["client"]] = Player(client, server, step["data"], step["data"])
            case "reconnect":
                player.forget_lists()
                player.server = server
                player.data = player.first_data
                player.client.reconnect(server.url)
            case "disconnect":
                player.client.leave()
            case "data":
                player.data = step["data"]
                player.client.call("data", step["data"])
            case "join":
                player.client.call("join", step["room"])
            case "leave":
                player.client.call("leave", step["room"])
                player.forget_lists(step["room"])
            case "resync":
                player.forget_lists()
                player.client.emit("people?")
            case other:
                raise ValueError(f"unknown step {other}")

    def check(self, room, expected, what):
        entries = {key: [self.players[name] for name in names] for key, names in expected["list"].items()}
        described = {
            key: by_sid({"sid": it.client.sid, "server": it.server.id, "data": it.data} for it in players)
            for key, players in entries.items()
        }

        def listed_by(server):
            listed = {key: by_sid(clients) for key, clients in watched(server, "list", room).items()}
            return [listed, watched(server, "count", room)]

        for server in self.servers:
            becomes(lambda server=server: listed_by(server), [described, expected["count"]], f"{what}: {room} on {server.language}")
        for players in entries.values():
            for player in players:
                becomes(
                    lambda player=player: player.shown(room), expected["shown"], f"{what}: {room} for a client of {player.server.language}"
                )

    def end(self):
        for player in self.players.values():
            player.client.leave()
        for room in ROOMS:
            self.check(room, {"list": {}, "count": 0}, "the end")


@pytest.mark.parametrize("cluster", MIXED + ALONE, indirect=True)
def test_presence_vectors(cluster, is_slow):
    languages = {"python" if server.language in PYTHON_MODES else server.language for server in cluster.servers}
    # In a mixed cluster, each language takes each part.
    for rotation in range(len(languages) if is_slow else 1):
        for vector in VECTORS:
            play = Play(cluster, rotation)
            for number, step in enumerate(vector["steps"], 1):
                play.act(step)
                for room, expected in step["then"].items():
                    play.check(room, expected, f"{vector['name']}, step {number}")
            play.end()


@pytest.mark.parametrize("cluster", MIXED, indirect=True)
def test_server_events_go_both_ways_between_python_and_node_js(cluster):
    python, nodejs, *_ = cluster.servers
    notes = [1, -0.5, "Zoë 🦀", None, False, [], [1, 2], {"nested": [{"empty": {}}]}]
    for note in notes:
        python.control.call("do", "emit_to_servers", "note", note)
        nodejs.control.call("serverSideEmit", "note", note)
    # The Python server greets each server that joins.
    becomes(lambda: [note for note in nodejs.control.call("notes") if note != "greeting"], notes, "the notes from Python")
    becomes(lambda: python.control.call("do", "get", "notes"), [[nodejs.id, note] for note in notes], "the notes from Node.js")
    # A server without a handler, like the one in Rust, is not waited for.
    assert python.control.call("patiently", "call_servers", "divide", [1, 4]) == {nodejs.id: 0.25}
    assert nodejs.control.call("serverSideEmitWithAck", "divide", [1, 8]) == [0.125]
    assert python.control.call("patiently", "call_servers", "unknown") == {}
    assert nodejs.control.call("serverSideEmitWithAck", "unknown", None) == []


@pytest.mark.parametrize("cluster", MIXED, indirect=True)
def test_python_and_node_js_list_each_others_clients(cluster):
    python, nodejs, *_ = cluster.servers
    clients = {server: connect(cluster, server, {"user": "ann"}, ["listed", server.id]) for server in [python, nodejs]}
    expected = []
    for server, client in clients.items():
        data = {"user": "Zoë", "at": [server.language, {"floor": 2}]}
        client.call("data", data)
        expected.append({"sid": client.sid, "server": server.id, "data": data, "rooms": sorted([client.sid, "listed", server.id])})
    assert python.control.call("patiently", "count", "listed") == 2
    assert python.control.call("patiently", "count", [nodejs.id, "empty"]) == 1
    assert by_sid(python.control.call("patiently", "clients", "listed")) == by_sid(expected)
    fetched = [{**it, "rooms": sorted(it["rooms"])} for it in nodejs.control.call("fetchSockets", "listed")]
    assert by_sid(fetched) == by_sid({name: it[name] for name in ["sid", "rooms", "data"]} for it in expected)
    controls = sorted(server.control.sid for server in cluster.servers)
    assert sorted(it["sid"] for it in python.control.call("patiently", "clients", "controls")) == controls
    assert sorted(it["sid"] for it in nodejs.control.call("fetchSockets", "controls")) == controls


@pytest.mark.parametrize("cluster", MIXED, indirect=True)
def test_data_that_is_too_deep_ends_no_watch_and_no_list(cluster):
    python, nodejs, *_ = cluster.servers
    room = "controls"
    client = connect(cluster, nodejs, {"user": "odd", "deep": json.loads("[" * 300 + "]" * 300)}, [room])
    pruned = {"user": "odd", "deep": json.loads("[" * 255 + "null" + "]" * 255)}
    for server in [python, nodejs]:
        becomes(lambda server=server: [it["data"] for it in watched(server, "list", room).get("odd", [])], [pruned], server.language)
    assert pruned in [it["data"] for it in python.control.call("patiently", "clients", room)]
    client.leave()
    becomes(lambda: "odd" in watched(python, "list", room), False, "its entry")
