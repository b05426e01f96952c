"""Replay, as official clients see it with servers of each language."""

import time

import pytest
from harness import scope, until
from languages import PYTHON_MODES, metric, needs_rust
from stage import LANGUAGES, ONLY_RUST_QUICK, SETUPS, Cluster, Page

pytestmark = needs_rust
# Longer than the grace period of a join.
MOMENT_SECONDS = 0.2
each_place = pytest.mark.parametrize("place", ["handler", "event"])


@pytest.fixture(scope="module", params=SETUPS)
def cluster(request):
    language, parser = request.param
    with scope():
        yield Cluster(*[language] * 3, KEEP=1, PARSER=parser)


@pytest.fixture
def room(request):
    """A room that no other test of the cluster has used."""
    return request.node.name


@pytest.mark.parametrize(("transports", "place"), [(["polling", "websocket"], "event"), (["polling"], "event"), (["polling"], "handler")])
def test_a_client_misses_nothing_while_it_moves_between_servers(cluster, room, transports, place):
    sender, *others = cluster.servers
    page = Page(cluster, sender, room, place=place, transports=transports)
    expected = []
    for turn, server in enumerate([*others, sender]):
        page.client.leave()
        missed = [f"{turn} text", bytes([turn, 0, 255]), {"nested": [bytes([turn])]}]
        sender.say(room, *missed)
        assert page.connect(server, room, place=place) == page.results == ["complete"]
        sender.say(room, f"{turn} live")
        expected += [*missed, f"{turn} live"]
        assert (page.receives(len(expected)), page.verdicts(room)) == (expected, ["complete"])


@each_place
def test_rooms_are_replayed_however_they_were_joined_and_however_late_they_are_opened(cluster, room, place):
    first, second, third = cluster.servers
    page = Page(cluster, first, room)
    joins = {"own": (first, "socket"), "near": (first, "command"), "far": (second, "command"), "fetched": (second, "fetched")}
    rooms = [f"{room} {name}" for name in joins]
    for joined, (server, way) in zip(rooms, joins.values(), strict=True):
        server.step("join", joined, sid=page.client.sid, way=way)
    # Commands and broadcasts of one server keep their order, so the client has its tickets when it has this.
    second.say(rooms[-1], "joined")
    page.receives(1)
    page.drop()
    for joined in rooms:
        second.say(joined, joined)
    # The client opens none of them on its next connection, and gets a later message of the same origin.
    page.connect(second, room)
    second.say(room, "later")
    page.receives(2)
    page.drop()
    assert page.connect(third, *rooms, place=place) == ["complete"] * len(rooms)
    assert (page.said, page.results) == (["joined", "later", *rooms], ["complete"])


def test_a_namespace_is_replayed_by_a_server_that_has_had_no_client_in_it(cluster, room):
    """In Rust and Node.js, the namespace is dynamic, so the second server opens it only now."""
    first, second, _ = cluster.servers
    page = Page(cluster, first, room, namespace="/team-1")
    page.drop()
    first.say(room, "missed", namespace="/team-1")
    first.say(room, "in another namespace")
    assert (page.connect(second, room), page.said) == (["complete"], ["missed"])


def test_rejoin_in_a_loop_replays_each_room_once_and_none_that_it_omits(cluster, room):
    server, sender, _ = cluster.servers
    for place in ["handler", "event", *["middleware"] * (cluster.language == "Node.js")]:
        *allowed, revoked = rooms = [f"{room} {place} {number}" for number in range(31)]
        page = Page(cluster, server, *rooms, place=place, in_loop=True)
        until(lambda page=page, rooms=rooms: cluster.is_msgpack or page.client.live >= set(rooms), "the rooms are live")
        page.drop()
        for name in [revoked, *allowed]:
            sender.say(name, name)
        sender.step("flush")
        assert page.connect(server, *allowed, place=place, in_loop=True) == page.results == ["complete"] * len(allowed)
        assert [set(asked.step("count", revoked)) for asked in (server, sender)] == [{0}, {0}]
        assert revoked not in page.step("rooms")
        sender.say(revoked, "live")
        sender.say(allowed[0], "end")
        until(lambda page=page: "end" in page.said)
        assert sorted(page.said) == sorted([*allowed, "end"])
        assert [page.verdicts(name) for name in [None, *rooms]] == [["complete"]] * (1 + len(allowed)) + [[]]


def test_replay_skips_the_messages_of_a_client_itself_and_includes_those_of_others(cluster, room):
    first, second, third = cluster.servers
    ann, bob = Page(cluster, first, room), Page(cluster, second, room)
    ann.client.emit("say", room, "from Ann")
    bob.receives(1)
    ann.drop()
    first.say(room, "not for Ann", skip=[ann.client.sid])
    bob.receives(2)
    witness = Page(cluster, third, room)
    bob.client.emit("say", room, "from Bob")
    until(lambda: "from Bob" in witness.said)
    bob.drop()
    assert [page.connect(third, room) for page in (ann, bob)] == [["complete"]] * 2
    assert (ann.said, bob.said) == (["from Bob"], ["from Ann", "not for Ann"])


@each_place
def test_replay_omits_messages_from_while_a_client_was_not_a_member(cluster, room, place):
    first, second, _ = cluster.servers
    left, kicked, removed = (Page(cluster, first, room) for _ in range(3))
    left.step("leave", room)
    until(lambda: "left" in left.verdicts(room))
    left.drop()
    kicked.step("kick", room)
    until(lambda: not kicked.client.connected)
    # The application removes this user while the client is offline, so the client keeps its ticket.
    removed.drop()
    second.say(room, "secret")
    time.sleep(MOMENT_SECONDS)
    since = int(time.time() * 1000)
    second.say(room, "admitted")
    assert removed.connect(first, room, place=place, since=since) == removed.results == ["complete"]
    assert removed.said == ["admitted"]
    time.sleep(MOMENT_SECONDS)
    for page in (left, kicked):
        assert page.connect(second, room, place=place) == page.results == ["complete"]
    first.say(room, "welcome back")
    assert [page.receives(1) for page in (left, kicked)] == [["welcome back"]] * 2


def test_except_follows_the_rooms_that_the_server_gives(cluster, room):
    """No server knows since when the client has been muted, so it may have had to get the message."""
    first, second, _ = cluster.servers
    page = Page(cluster, first, room)
    page.drop()
    second.say(room, "not for muted", skip=["muted"])
    second.say(room, "for all")
    assert (page.connect(second, "muted", room)[1], page.said) == ("expired", ["for all"])
    page.drop()
    second.say(room, "not for muted", skip=["muted"])
    assert (page.connect(first, "muted", room), page.said) == (["complete"] * 2, ["for all"])


def test_arguments_arrive_unchanged_and_a_client_without_keep_up_sees_no_additional_one(cluster, room):
    own, other, _ = cluster.servers
    place = "middleware" if cluster.language == "Node.js" else "handler"
    pages = [Page(cluster, own, room, place=place), Page(cluster, own, room)]
    plain = cluster.client(own, auth={"calls": [[room]]})
    assert until(lambda: own.step("results", sid=plain.sid)) == ["complete"]
    clients = [plain, *(page.client for page in pages)]
    args = ["text", {"~": "AAAAAAAA.9007199254740991"}]
    expected = []

    def check():
        expected.append(("said", args))
        until(lambda: all(len(client.received("said")) >= len(expected) for client in clients), lambda: clients)

    for client in clients:
        own.step("emit", sid=client.sid, way="socket", event="said", messages=[args])
    check()
    special = {"Rust": ["native"], "Node.js": ["volatile"]}.get(cluster.language, [])
    for server, way in [(own, "local"), *((server, way) for server in (own, other) for way in ["broadcast", *special, "ask"])]:
        answers = server.step("emit", room, way=way, event="said", messages=[args])
        assert way != "ask" or answers == len(clients)
        check()
    assert plain.events == expected
    # The replay repeats none of them.
    pages[0].drop()
    own.step("emit", room, event="said", messages=[args])
    assert pages[0].connect(other, room, place=place) == ["complete"]
    check()
    assert [[event for event in page.client.events if event[0] == "said"] for page in pages] == [expected] * 2


def test_a_malformed_handshake_field_gets_the_verdict_invalid(cluster, room):
    server = cluster.servers[0]
    for field in [{"v": 2, "tickets": 5}, {"v": 2, "groups": "x"}, {"v": 2, "tickets": "none"}]:
        before = metric(server, "replay_malformed_total")
        client = cluster.client(server, auth={"calls": [[room]], "roomcast": field})
        assert until(lambda client=client: server.step("results", sid=client.sid)) == ["invalid"], field
        assert metric(server, "replay_malformed_total") == before + 1, field


@pytest.mark.parametrize("language", ONLY_RUST_QUICK)
def test_a_rolling_update_loses_nothing_and_reloads_nobody(language):
    cluster = Cluster(language, language, KEEP=1)
    busy, idle, talk = pages = [Page(cluster, cluster.servers[n % 2], room) for n, room in enumerate(["news", "quiet", "talk"])]
    for page in pages:
        page.drop()
    talked = []
    for texts in [["one", "two"], ["three", "four"]]:
        old = cluster.servers
        for text in texts:
            old[1].say("news", text)
            cluster.add(language)
        for server in old:
            for number in range(10):
                talked.append(f"{server.id} {number}")
                server.step("emit", f"other {number}", "talk", event="said", messages=[talked[-1:]])
        cluster.shut_down(*old)
    assert (busy.connect(cluster.servers[0], "news"), busy.said) == (["complete"], ["one", "two", "three", "four"])
    assert (idle.connect(cluster.servers[1], "quiet"), idle.said) == (["complete"], [])
    assert (talk.connect(cluster.servers[0], "talk"), sorted(talk.said)) == (["complete"], sorted(talked))


@pytest.mark.parametrize("language", ONLY_RUST_QUICK)
def test_client_server_and_metric_name_the_same_reason_and_only_for_the_busy_room(language):
    cluster = Cluster(language, language, KEEP=1, ROOMCAST_MISSED_MEMORY_BYTES="1MiB")
    server, sender = cluster.servers
    quiet, busy, both = pages = [Page(cluster, server, *rooms) for rooms in [["quiet"], ["busy"], ["quiet", "busy"]]]
    for page in pages:
        page.drop()
    sender.say("quiet", "kept")
    sender.say("busy", "x" * 50_000, event="noise", times=40)
    assert (quiet.connect(server, "quiet"), quiet.said) == (["complete"], ["kept"])
    assert busy.connect(server, "busy") == busy.results == ["evicted"]
    assert metric(server, 'replays_total{verdict="evicted"}') == 1
    assert (both.connect(sender, "quiet", "busy"), both.said) == (["complete", "evicted"], ["kept"])


@pytest.mark.parametrize("language", ONLY_RUST_QUICK)
def test_a_rejoin_counts_at_once_and_an_interrupted_replay_repeats_nothing(language):
    numbers = list(range(20_000))
    cluster = Cluster(language, KEEP=1)
    [server] = cluster.servers
    page = Page(cluster, server, "news", dropAfter=17_000)
    page.drop()
    server.say("news", *numbers)
    if language in PYTHON_MODES:
        page.open(server, {"calls": [["news"]]})
    else:
        page.connect(server)
        assert page.step("rejoin", "news", way="unawaited") == [["news"], 1]
    until(lambda: len(page.client.disconnects) == 2, lambda: page.client)
    assert (page.connect(server, "news"), page.said) == (["complete"], numbers)


@pytest.mark.slow
@pytest.mark.parametrize("language", LANGUAGES)
def test_a_room_that_a_slow_client_has_not_rejoined_does_not_except_it_from_new_messages(language):
    cluster = Cluster(language, KEEP=1)
    [server] = cluster.servers
    page = Page(cluster, server, "news", "muted")
    page.drop()
    assert (page.connect(server, "news"), page.said) == (["complete"], [])
    page.client.pause()
    # More than the buffers take, so that the next messages come from the log.
    server.say("news", "x" * 2000, event="noise", times=10_000)
    server.say("news", "not for muted", skip=["muted"])
    server.say("news", "for all")
    page.client.resume()
    until(lambda: "for all" in page.said, lambda: page.client)
    assert page.said == ["not for muted", "for all"]
