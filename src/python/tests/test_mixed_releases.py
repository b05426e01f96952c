"""Servers and jobs of the newest release form one cluster with today's. Both run the programs in `released`."""

import contextlib
import http.client
import itertools
import json
import os
import signal
import urllib.request
from pathlib import Path

import pytest
from features import verdicts
from harness import DEADLINE_SECONDS, serve, until
from released_programs import CHAT_SERVERS, TODAY, check_client, check_job, connect, environment, start_chat
from shared_port import check_reload

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def released():
    """The folder that has the release's package."""
    if "RELEASED" not in os.environ:
        pytest.skip("the newest release in RELEASED")
    folder = Path(os.environ["RELEASED"], "src/python").resolve()
    assert folder != TODAY
    return folder


@pytest.fixture(scope="module")
def servers(released):
    return start_chat(*itertools.product(["asyncio", "threads"], [released, TODAY]))


@pytest.fixture
def pairs(servers):
    """Each server with each one of the other version."""
    return [(one, other) for one, other in itertools.permutations(servers, 2) if one.package != other.package]


def test_broadcasts_reach_every_client_once(servers):
    sent = [{"from": server.id, "data": b"\x00\xff"} for server in servers]
    for server, message in zip(servers, sent, strict=True):
        server.client.call("say", message)
        server.client.call("say", f"last of {server.id}")
    for client in (server.client for server in servers):
        until(lambda client=client: all(f"last of {it.id}" in client.received("said") for it in servers), "the last messages")
        assert [client.received("said").count(message) for message in sent] == [1] * len(sent)


def test_clients_and_servers_acknowledge(servers, pairs):
    for one, other in pairs:
        assert one.client.call("ask", other.client.sid, [one.id, b"\x07"]) == [one.id, b"\x07"]
    for one in servers:
        assert one.client.call("ask_servers", [1, 2]) == {other.id: 0.5 for other in servers if other is not one}


def test_rooms_change_on_the_other_version(pairs):
    for one, other in pairs:
        for event, count in [("enter", 1), ("leave", 0)]:
            one.client.call(event, other.client.sid, "attic")
            until(lambda one=one, count=count: one.client.call("count", "attic") == count, event)


def test_polling_clients_are_forwarded(pairs):
    def request(server, query, body=None):
        with urllib.request.urlopen(f"{server.url}/socket.io/?EIO=4&transport=polling{query}", body, DEADLINE_SECONDS) as response:
            return response.read().decode()

    def receive(server, query, prefix):
        packets = until(lambda: [it for it in request(server, query).split("\x1e") if it.startswith(prefix)], prefix)
        return json.loads(packets[0].removeprefix(prefix))

    for owner, via in pairs:
        query = "&sid=" + json.loads(request(owner, "")[1:])["sid"]
        request(via, query, b'40{"user":"Polly"}')
        receive(via, query, "40")
        request(via, query, b'421["about"]')
        assert receive(via, query, "431")[0]["members"][0]["id"] == owner.id
        request(via, query, b"1")


def test_presence_lists_the_clients_of_both_versions(servers):
    def watched(server):
        entries, count, _ = server.client.call("watched")
        return {key: len(sids) for key, sids in entries.items()}, count

    def until_all_see(people, count):
        for server, page in zip(servers, pages, strict=True):
            until(lambda page=page: not page.connected or page.received("list")[-1:] == [["lobby", people]], lambda page=page: page.events)
            until(lambda server=server: watched(server) == (people, count), lambda server=server: watched(server))

    for server in servers:
        server.client.call("watch")
    pages = [connect(server, "Ann", presence="people") for server in servers]
    until_all_see({"asyncio": 2, "threads": 2, "Ann": 4}, 8)
    for page in pages[:2]:
        page.leave()
    until_all_see({"asyncio": 2, "threads": 2, "Ann": 2}, 6)
    for page in pages[2:]:
        page.leave()
    until_all_see({"asyncio": 2, "threads": 2}, 4)


def test_a_client_misses_nothing_while_it_moves_between_the_versions(servers):
    client = connect(servers[0], "Ann", replay=True)
    expected = []
    for turn, target in enumerate([*servers[1:], servers[0]], 1):
        until(lambda turn=turn: len(verdicts(client, "lobby")) == turn, lambda: client.events)
        client.leave()
        missed = [f"{turn} from {server.id}" for server in servers]
        for server, text in zip(servers, missed, strict=True):
            server.client.call("say", text)
        expected += missed
        client.reconnect(target.url)
    until(lambda: len(verdicts(client, "lobby")) == 5 and len(client.received("said")) >= len(expected), lambda: client.events)
    client.leave()
    assert (sorted(client.received("said")), verdicts(client, "lobby")) == (sorted(expected), [None] * 5)


@pytest.mark.parametrize("program", ["client_threads", "client_asyncio"])
def test_a_python_client_moves_to_a_server_of_the_other_version(servers, released, program):
    older, newer = servers[:2]
    check_client(program, TODAY, newer, older)
    check_client(program, released, older, newer)


@pytest.mark.parametrize("program", ["job_threads", "job_asyncio"])
@pytest.mark.parametrize("version", ["released", "today"])
def test_a_job_reaches_the_servers_of_both_versions(servers, released, version, program):
    until(lambda: servers[0].client.call("count", "lobby") == len(servers), "the end of earlier clients")
    check_job(program, released if version == "released" else TODAY, servers)


@pytest.mark.parametrize("kind", ["threads", "uvicorn-worker"])
def test_a_reload_of_workers_without_settings_to_today_and_back_loses_nothing(released, kind, tmp_path):
    numbers = map(str, itertools.count())
    confirmed = []

    def say():
        """Returns the package that has emitted the message. A worker that ends may close a connection before it has read the request."""
        text = next(numbers)
        with contextlib.suppress(OSError, http.client.HTTPException):
            package = server.get(f"/say/{text}")
            confirmed.append(text)
            return Path(package).parent

    def has_all(client):
        return set(confirmed) <= set(client.received("said"))

    # As in a deploy, new workers find another package behind the same path.
    current = tmp_path / "current"
    current.symlink_to(released)
    server = serve(*CHAT_SERVERS[kind], workers=2, env=environment(current))
    stays = connect(server, "Ann", replay=True, reconnection=True, reconnectionDelay=200, reconnectionDelayMax=500)
    away = connect(server, "Bob", replay=True)
    until(lambda: len(stays.call("about")["members"]) == 2 and verdicts(stays, "lobby") and verdicts(away, "lobby"), "two workers")
    assert say() == released

    for turn, package in enumerate([TODAY, released], 2):
        away.leave()
        assert say()
        workers = Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split()
        current.unlink()
        current.symlink_to(package)
        server.signal(signal.SIGHUP)
        until(lambda workers=workers: say() and not any(Path("/proc", pid).exists() for pid in workers), "the end of the old workers")
        assert say() == package
        away.reconnect(server.url)
        until(lambda turn=turn: len(verdicts(away, "lobby")) == turn, lambda: away.events)
        for client in (stays, away):
            until(lambda client=client: has_all(client), lambda client=client: (verdicts(client, "lobby"), client))
            assert set(verdicts(client, "lobby")) == {None}
            assert client.call("about")["package"] == str(package / "roomcast")

    for client in (stays, away):
        assert len(client.received("said")) == len(set(client.received("said")))
    assert server.tracebacks == []


@pytest.mark.parametrize("kind", ["threads", "uvicorn-worker"])
def test_a_reload_of_workers_that_forward_or_pass_websockets_loses_no_message(released, kind, tmp_path):
    check_reload(kind, released, tmp_path)
