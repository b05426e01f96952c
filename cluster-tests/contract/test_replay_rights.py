"""Replay gives an official client only what it could have got live, with servers of each language."""

import time

import pytest
from harness import scope, until
from languages import needs_rust
from stage import LANGUAGES, Cluster, Page

pytestmark = needs_rust
# In "/", these names have the routing keys of the room "staff", and of all clients of "/admin".
LIKE_STAFF = (
    "public-aaa654ojyaaaaaaaaaaq29x65aaaaaaaaaanzhpfdaaaaaaaaaaw02obqaaaaaaaaaak9w1h2aaaaaaaaaac1zkacaaaaaaaaaa7u9ylxaaaaaaaaaah8s8x6"
)
LIKE_ADMIN = (
    "public-aaainc89aaaaaaaaaaayv08ocaaaaaaaaaa3o5m1waaaaaaaaaa2e0gp6aaaaaaaaaawxkpyxaaaaaaaaaawr4u5naaaaaaaaaamobysxaaaaaaaaaa28lgqq"
)


@pytest.fixture(scope="module", params=LANGUAGES)
def cluster(request):
    with scope():
        # Without `always_connect`, a Python server sends a rejected client nothing at all.
        yield Cluster(request.param, request.param, KEEP=1, ALWAYS_CONNECT=1)


@pytest.fixture
def room(request):
    """A room that no other test of the cluster has used."""
    return request.node.name


def say_to_all(server, value):
    server.step("emit", event="said", messages=[[value]])
    server.step("flush")


def be_rejected(page, server, pause_ms, *rooms):
    page.open(server, {"rejectMs": pause_ms, "calls": [rooms] if rooms else []})
    until(lambda: not page.client.connected, "the rejection")


def test_a_room_with_the_routing_key_of_another_one_gets_only_its_own_messages(cluster):
    first, second = cluster.servers
    visitor, member = Page(cluster, first, LIKE_STAFF, LIKE_ADMIN), Page(cluster, first, "staff")
    visitor.drop()
    member.drop()
    for server in cluster.servers:
        server.say("staff", "staff")
        server.say(LIKE_STAFF, "public")
        if cluster.language != "Rust":
            server.step("emit", event="said", messages=[["admin"]], namespace="/admin")
        server.step("flush")
    assert (visitor.connect(second, LIKE_STAFF, LIKE_ADMIN), visitor.said) == (["complete"] * 2, ["public"] * 2)
    assert (member.connect(second, "staff"), member.said) == (["complete"], ["staff"] * 2)


@pytest.mark.parametrize("pause_ms", [0, 200])
def test_a_client_that_its_handler_rejects_gets_no_broadcast_from_its_absence(cluster, room, pause_ms):
    first, second = cluster.servers
    page = Page(cluster, first, room)
    page.drop()
    for server, rooms in [(second, [room]), (first, []), (second, [])]:
        say_to_all(first, "for members")
        be_rejected(page, server, pause_ms, *rooms)
    say_to_all(second, "for members")
    assert page.connect(first, room) == ["expired"]
    assert (page.verdicts(None), page.said) == (["expired"], [])


def test_a_first_join_gets_its_ticket_for_the_namespace_only_from_a_handler_that_lets_it_stay(cluster, room):
    first, second = cluster.servers
    stranger = cluster.client(first, replay=True, auth={"rejectMs": 100}, wait=False)
    until(lambda: stranger.sid and not stranger.connected, "the rejection")
    say_to_all(first, "for members")
    stranger.reconnect(second.url, {})
    until(lambda: stranger.received("rejoined"))
    second.step("emit", stranger.sid, event="said", messages=[["welcome"]])
    until(lambda: stranger.received("said"))
    assert stranger.received("said") == ["welcome"]


@pytest.mark.parametrize("removal", ["disconnect", "leave command while away"])
def test_a_user_that_is_admitted_again_does_not_get_the_messages_in_between(cluster, room, removal):
    first, second = cluster.servers
    page, other = Page(cluster, first, room), Page(cluster, first, f"{room} other")
    other.drop()
    if removal == "disconnect":
        page.step("disconnect")
        until(lambda: not page.client.connected)
    else:
        page.drop()
        first.step("leave", room, way="command")
    first.say(room, "private")
    first.say(f"{room} other", "missed")
    first.step("flush")
    assert page.connect(second, room) == page.results == ["expired"]
    assert (other.connect(second, f"{room} other"), other.said) == (["complete"], ["missed"])
    page.drop()
    first.say(room, "after the admission")
    assert (page.connect(first, room), page.said) == (["complete"], ["after the admission"])


def test_since_is_exact(cluster, room):
    first, _ = cluster.servers
    page = Page(cluster, first, room)
    page.drop()
    first.say(room, "before")
    time.sleep(0.015)
    since = int(time.time() * 1000)
    time.sleep(0.1)
    first.say(room, "after")
    assert (page.connect(first, room, since=since), page.said) == (["complete"], ["after"])


@pytest.mark.slow
def test_a_ticket_that_is_not_redeemed_soon_ends_on_all_servers(cluster, room):
    first, second = cluster.servers
    page = Page(cluster, first, room, "own")
    page.drop()
    page.connect(first, "own")
    time.sleep(11)
    second.say(room, "private")
    page.drop()
    assert (page.connect(second, room, "own"), page.said) == (["expired", "complete"], [])
