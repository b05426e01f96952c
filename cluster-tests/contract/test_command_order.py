"""A leave or a disconnect follows its sender's earlier messages to the client, and no later one."""

import contextlib

import pytest
from harness import scope, until
from languages import needs_rust
from stage import LANGUAGES, Cluster, Page, describe
from web_servers import slow

pytestmark = needs_rust
each_command = pytest.mark.parametrize("op", ["disconnect", "leave"])
# The server that gives the command, and the API with which it does.
SOURCES = [("own", "socket"), ("own", "command"), ("other", "command")]


@pytest.fixture(scope="module", params=LANGUAGES)
def cluster(request):
    with scope():
        yield Cluster(*[request.param] * 3, KEEP=1)


@pytest.fixture
def room(request):
    """A room that no other test of the cluster has used."""
    return request.node.name


@contextlib.contextmanager
def stalled(server):
    """A gate stays closed for 300 ms while a server does not respond to the backfill."""
    server.stall()
    try:
        yield
    finally:
        server.resume()


def say(room, *values):
    return describe("emit", room, event="said", messages=[[value] for value in values])


def end(sender, client, room, op, way, *last_words):
    """Emits, gives the command, and emits once more."""
    sender.steps(say(room, *last_words), describe(op, room, sid=client.sid, way=way), say(room, "after"))


def begin_rejoin(page, server, room):
    page.open(server, {})
    server.control.begin_call("step", describe("rejoin", sid=page.client.sid, calls=[[room]]))
    until(lambda: room in page.step("rooms"))


def wait_for_end(page, room, op):
    """Returns what was said before the client learned of the command."""
    if op == "disconnect":
        until(lambda: not page.client.connected, lambda: page.client)
        assert page.client.disconnects[-1] == "io server disconnect"
        return page.said
    until(lambda: "left" in page.verdicts(room), lambda: page.client)
    events = page.client.events.copy()
    return [args[0] for name, args in events[: events.index(("rejoined", [room, None, True]))] if name == "said"]


@each_command
@pytest.mark.parametrize(("source", "way"), SOURCES)
def test_a_command_follows_the_messages_behind_a_closed_gate(cluster, room, op, source, way):
    own, other, third = cluster.servers
    sender = own if source == "own" else other
    page = Page(cluster, own, room)
    page.drop()
    sender.say(room, "missed")
    with stalled(third):
        begin_rejoin(page, own, room)
        end(sender, page.client, room, op, way, "reason")
        said = wait_for_end(page, room, op)
    sender.step("flush")
    # Only the backfill brings another server's missed message.
    assert said == ["missed", "reason"] or (source, said) == ("other", ["reason"])
    if op == "leave":
        page.step("emit", way="socket", event="said", messages=[["end"]])
        assert page.receives(len(said) + 1) == [*said, "end"]
        return
    assert page.connect(other, room) == ["expired"]
    other.say(room, "end")
    assert page.receives(len(said) + 1) == [*said, "end"]


@each_command
@pytest.mark.parametrize(
    ("source", "way"),
    [
        ("own", "socket"),
        pytest.param("own", "command", marks=pytest.mark.slow),
        ("other", "command"),
        pytest.param("other", "fetched", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("has_replay", [*slow(False), True])
def test_a_command_follows_a_burst(cluster, room, op, source, way, has_replay):
    """The messages wait in batches and backlogs. They exceed the buffer of a Rust socket, which closes its gate."""
    own, other, _ = cluster.servers
    numbers = list(range(5000))
    page = Page(cluster, own, room) if has_replay else None
    client = page.client if page else cluster.client(own, auth={"join": [room]})
    end(own if source == "own" else other, client, room, op, way, *numbers)
    if page:
        wait_for_end(page, room, op)
    elif op == "disconnect":
        until(lambda: not client.connected, lambda: client)
    else:
        until(lambda: len(client.received("said")) >= len(numbers), lambda: client)
    assert client.received("said") == numbers


@pytest.mark.slow
def test_a_client_that_does_not_read_its_replay_cannot_delay_its_disconnect(cluster, room):
    own, other, _ = cluster.servers
    page = Page(cluster, own, room)
    page.drop()
    numbers = list(range(700))
    for first in numbers[::100]:
        other.step("emit", room, event="said", messages=[[number, "x" * 50_000] for number in range(first, first + 100)])
    page.open(own, {})
    page.client.pause()
    own.control.begin_call("step", describe("rejoin", sid=page.client.sid, calls=[[room]]))
    until(lambda: room in page.step("rooms"))
    end(other, page.client, room, "disconnect", "command", 700)
    until(lambda: not page.step("rooms"), "the end of the socket")
    page.client.resume()
    until(lambda: not page.client.connected, lambda: page.client)
    # A Rust server drops what its client has not taken within 2 s.
    assert page.said[-1] == 700 or cluster.language == "Rust"
    said = page.said.copy()
    assert said == sorted(set(said))
    other.step("flush")
    assert page.connect(own, room) == ["expired"]
    other.say(room, "end")
    assert page.receives(len(said) + 1) == [*said, "end"]


@pytest.mark.parametrize("cluster", [it for it in LANGUAGES if it not in ("Rust", "Node.js")], indirect=True)
class TestPython:
    def test_close_room_follows_the_messages_to_a_client_in_its_connect_handler(self, cluster, room):
        own, other, third = cluster.servers
        with stalled(third):
            client = cluster.client(own, replay=True, wait=False, auth={"calls": [[room]]})
            until(lambda: own.control.call("do", "show", f"{room!r} in manager.rooms['/']") == "True")
            other.steps(say(room, "reason"), describe("leave", room, way="command"), say(room, "after"))
            until(lambda: own.control.call("do", "show", f"{room!r} in manager.rooms['/']") == "False")
        until(lambda: client.connected, lambda: client)
        own.step("emit", sid=client.sid, way="socket", event="said", messages=[["end"]])
        until(lambda: "end" in client.received("said"), lambda: client)
        assert client.received("said") == ["reason", "end"]

    def test_a_disconnect_handler_sees_the_rooms_as_they_were_at_the_disconnect(self, cluster, room):
        own, other, _ = cluster.servers
        closed, left, entered, dropped, late = (f"{room} {name}" for name in ["closed", "left", "entered", "dropped", "late"])
        client = cluster.client(own, auth={"join": [closed, left, dropped], "lingerMs": 200})
        other.steps(
            describe("join", entered, sid=client.sid),
            describe("leave", dropped, sid=client.sid),
            say(closed, "reason"),
            describe("disconnect", sid=client.sid),
            describe("leave", closed, entered, way="command"),
            describe("leave", left, sid=client.sid),
            describe("join", dropped, late, sid=client.sid),
        )
        seen = until(lambda: own.step("last rooms", sid=client.sid), "the disconnect handler")
        assert [sorted(rooms) for rooms in seen] == [sorted([client.sid, closed, left, entered])] * 2
        until(lambda: not client.connected, lambda: client)
        assert client.received("said") == ["reason"]
        until(lambda: own.step("rooms", sid=client.sid) is None, "the end of its rooms")
        assert other.step("count", closed, left, entered, dropped, late) == [0, 0]
