"""The presence lists that servers of each language push to their clients, in the rooms whose names begin with `hall`."""

import time

import pytest
from harness import scope, until
from languages import needs_rust
from stage import LANGUAGES, Cluster

pytestmark = needs_rust
# The users whom a server's callbacks leave out. In Rust, the second one causes a panic there.
UNLISTED = {"Rust": ["hidden", "without a value"], "Node.js": ["hidden", None]}
# A server answers one client's resync requests at most this often.
RESYNC_SECONDS = 0.05


@pytest.fixture(scope="module", params=LANGUAGES)
def cluster(request):
    with scope():
        yield Cluster(*[request.param] * 3)


def member(cluster, server, user, *rooms, **auth):
    return cluster.client(cluster.servers[server], presence="people", auth={"data": {"user": user} if user else {}, "join": rooms, **auth})


def pushed(client, room, first=0):
    """The entries of each presence event, and whether they are a snapshot."""
    return [(dict(args[0]), args[1]) for name, args in client.events[first:] if name == "people" and args[2] == room]


def shown(client, room):
    return [None, *(entries for name, entries in client.received("list") if name == room)][-1]


def all_show(clients, room, expected):
    until(lambda: all(shown(client, room) == expected for client in clients), lambda: [shown(client, room) for client in clients])


def test_lists_are_pushed_to_the_members_of_a_room(cluster):
    users = UNLISTED.get(cluster.language, [None])
    unlisted = [member(cluster, number, user, "hall", "quiet") for number, user in enumerate(users)]
    if cluster.language == "Rust":
        # The key function panics. Unlike a client without a key in the other languages, this one gets no snapshot.
        member(cluster, 2, "without a key", "hall")
    all_show(unlisted, "hall", {})
    ann, tab, bob, eve = listed = [member(cluster, *where, "quiet") for where in [(0, "ann"), (1, "ann"), (1, "bob"), (2, "eve")]]
    for client in listed:
        client.call("join", "hall")
    everybody = {"ann": 2, "bob": 1, "eve": 1}
    all_show(listed + unlisted, "hall", everybody)
    eve.call("leave", "hall")
    first = len(eve.events)
    tab.call("leave", "hall")
    all_show([ann, bob, *unlisted], "hall", {"ann": 1, "bob": 1})
    assert (eve.events[first:], shown(eve, "hall")) == ([], everybody)

    eve.call("join", "hall")
    rest = {"ann": 1, "bob": 1, "eve": 1}
    all_show([ann, bob, eve], "hall", rest)
    assert pushed(eve, "hall", first)[0][1], "a client that comes back gets a snapshot first"
    for client in [unlisted[0], bob]:
        first = len(client.events)
        client.call("people?")
        until(lambda client=client, first=first: (rest, True) in pushed(client, "hall", first), lambda client=client: client.events)
    bob.leave()
    all_show([ann, eve, *unlisted], "hall", {"ann": 1, "eve": 1})
    for client in listed + unlisted:
        assert {args[2] for name, args in client.events if name == "people"} == {"hall"}
        assert not any("hidden" in entries for entries, _ in pushed(client, "hall"))


def test_a_room_that_is_joined_before_the_connection_gets_its_list(cluster):
    """After the delay, the server has the room's list, and must send it later."""
    all_show([member(cluster, 0, "ann", "hall of the early", delayMs=200)], "hall of the early", {"ann": 1})


def test_the_snapshot_precedes_its_deltas(cluster):
    room = "hall of the busy"
    member(cluster, 0, "stays", room)
    busy = [member(cluster, server, f"busy {server}") for server in (0, 1)]
    ann = member(cluster, 0, "ann")
    turns = []

    def churn():
        if not turns or time.monotonic() - turns[-1] > 0.06:
            busy[len(turns) % 2].begin_call("leave" if len(turns) % 4 > 1 else "join", room)
            turns.append(time.monotonic())

    for _ in range(10):
        first = len(ann.events)
        churn()
        ann.call("join", room)
        until(lambda first=first: churn() or len(pushed(ann, room, first)) > 1, lambda: ann.events)
        ann.call("leave", room)
        snapshots = [is_snapshot for _, is_snapshot in pushed(ann, room, first)]
        assert snapshots[0] and not any(snapshots[1:]), ann.events[first:]


def test_a_resync_request_yields_a_rate_limited_snapshot(cluster):
    room = "hall of the guests"
    ann = member(cluster, 0, "ann", room)
    all_show([ann], room, {"ann": 1})
    guests = [f"guest {number}" for number in range(120)]
    for server in (0, 1):
        each = [{"auth": {"data": {"user": guest}, "join": [room]}} for guest in guests[server::2]]
        cluster.clients(cluster.servers[server].url, len(each), each=each, wait=False)
    until(lambda: len(shown(ann, room)) > 1)

    first, began = len(ann.events), time.monotonic()
    for _ in range(500):
        ann.emit("people?")
    ann.call("people?")
    # This one arrives only with or after the last snapshot.
    member(cluster, 1, "kim", room)
    all_show([ann], room, dict.fromkeys(["ann", "kim", *guests], 1))
    snapshots = until(lambda: sum(is_snapshot for _, is_snapshot in pushed(ann, room, first)))
    assert snapshots <= (time.monotonic() - began) / RESYNC_SECONDS + 2

    # Other requests reach the application.
    ann.emit("hall?")
    assert until(lambda: ann.received("heard")) == ["hall?"]
