"""Servers of the newest release and of today share a cluster, in all languages. Each version runs its own `scenes` or `documents`."""

import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import test_keys_scenes as keys
from harness import free_port, scope, until
from stage import Cluster, Page
from test_forwarding_scenes import connect, detours
from test_presence_scenes import all_show, member

pytestmark = [pytest.mark.slow, pytest.mark.skipif("RELEASED" not in os.environ, reason="the newest release in RELEASED")]

TODAY = ["Rust", "Node.js", "asyncio"]
RELEASED = ["released Rust", "released Node.js", "released threads"]
# Python has no keys.
KEYS_TODAY = ["Rust", "Node.js", "Rust"]
KEYS_RELEASED = ["released Node.js", "released Rust", "released Rust"]


@pytest.fixture(scope="class")
def cluster() -> Iterator[Cluster]:
    with scope():
        yield Cluster(*TODAY, *RELEASED, KEEP=1)


class TestOneCluster:
    @pytest.fixture(params=itertools.product(range(3), range(3, 6)), ids=lambda pair: " and ".join((TODAY + RELEASED)[it] for it in pair))
    def pair(self, request: pytest.FixtureRequest, cluster: Cluster) -> list:
        """One server of each version."""
        return [cluster.servers[number] for number in request.param]

    def test_each_version_forwards_to_the_other(self, cluster: Cluster, pair: list) -> None:
        before = [detours(server) for server in pair]
        clients = connect(cluster, cluster.driver.balance(free_port(), pair))
        assert [client for client in clients if client.disconnects] == []
        for server, (forwarded, failed) in zip(pair, before, strict=True):
            assert detours(server)[0] > forwarded and detours(server)[1] == failed

    def test_a_socket_id_selects_its_client_on_the_other_version(self, cluster: Cluster, pair: list) -> None:
        for source, target in itertools.permutations(pair):
            room = f"{source.id} to {target.id}"
            named, other = (cluster.client(target, auth={"join": [room]}) for _ in range(2))
            source.say(named.sid, "to its id")
            source.say(room, "except its id", skip=[named.sid])
            source.step("join", f"{room} again", sid=named.sid)
            source.say(f"{room} again", "after a join by its id")
            source.say(room, "end")
            until(lambda clients=(named, other): all("end" in it.received("said") for it in clients), "the last message")
            assert named.received("said") == ["to its id", "after a join by its id", "end"]
            assert other.received("said") == ["except its id", "end"]
            source.step("disconnect", sid=named.sid, way="fetched")
            until(lambda named=named: named.disconnects, "the disconnect by its id")

    def test_a_client_misses_nothing_while_it_moves_between_the_versions(self, cluster: Cluster, pair: list) -> None:
        today, released = pair
        room = f"{today.id} and {released.id}"
        page = Page(cluster, released, room)
        expected = []
        for turn, target in enumerate([today, released, today]):
            page.drop()
            for server in cluster.servers:
                expected.append(f"{turn} from {server.id}")
                server.say(room, expected[-1])
            assert page.connect(target, room) == ["complete"]
            assert sorted(page.receives(len(expected))) == sorted(expected)

    def test_each_server_lists_the_clients_of_all_others(self, cluster: Cluster) -> None:
        clients = {server.id: member(cluster, number, server.id, "hall") for number, server in enumerate(cluster.servers)}
        # The versions take turns, so that each sees a client of the other leave.
        for number in [0, 3, 1, 4, 2, 5]:
            all_show(list(clients.values()), "hall", dict.fromkeys(clients, 1))
            clients.pop(cluster.servers[number].id).leave()


def test_a_rolling_update_loses_nothing_and_reloads_nobody() -> None:
    cluster = Cluster(*RELEASED, KEEP=1)
    # One page moves whenever its server ends, and one stays away throughout.
    *moving, away = pages = [Page(cluster, server, "news") for server in [*cluster.servers, cluster.servers[0]]]
    away.drop()
    expected = []

    def say_on_all() -> None:
        for server in cluster.servers:
            expected.append(f"{len(expected)} from {server.id}")
            server.say("news", expected[-1])

    for page, language in zip(moving, TODAY, strict=True):
        say_on_all()
        cluster.add(language)
        say_on_all()
        cluster.shut_down(page.server)
        say_on_all()
        assert page.connect(cluster.servers[-1], "news") == ["complete"]
    assert away.connect(cluster.servers[0], "news") == ["complete"]
    for page in pages:
        assert sorted(page.receives(len(expected))) == sorted(expected)
        assert [args for name, args in page.client.events if name == "rejoined" and not args[2]] == []


@pytest.mark.parametrize(
    "languages", [["Rust", "released Node.js", "released Rust"], ["released Rust", "Node.js", "released Node.js"]], ids=str
)
def test_a_key_has_one_holder_among_both_versions(languages: list[str], tmp_path: Path) -> None:
    site = keys.Site(languages, tmp_path)
    keys.test_all_clients_of_a_key_reach_one_holder(site)
    keys.test_simultaneous_clients_and_requests_for_a_new_key_reach_one_holder(site)
    keys.test_uploads_and_event_streams_reach_the_holder(site)
    keys.test_a_claim_succeeds_in_one_process(site)
    keys.test_an_adopted_key_draws_its_requests(site)


@pytest.mark.parametrize(("old", "new"), [(KEYS_RELEASED, KEYS_TODAY), (KEYS_TODAY, KEYS_RELEASED)], ids=["update", "rollback"])
def test_keys_move_to_the_other_version_and_lose_no_edit(old: list[str], new: list[str], tmp_path: Path) -> None:
    keys.check_rolling_restart(keys.Site(old, tmp_path), new)
