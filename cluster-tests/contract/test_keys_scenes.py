"""Keys, with servers in Rust and Node.js. The program `documents` keeps a list of edits for each key, which is the parameter `doc`.

- A client gets `holder` with the server's id, and emits `edit`. The routes `/state`, `/edit`, `/upload` and `/events` name the holder too.
- `/slow` makes an edit after 7 s, which is longer than the drain timeout.
- The event `slow` makes an edit after some milliseconds. With the parameter `player`, a client's disconnect handler empties the document.
- `OPTIONS` is `async` for a `keyOf` that waits, `none` for no `keyOf`, or `rebalance`.
- `/holds`, `/claim` and `/adopt` take a key as their body, and respond with whether this server has it.
- A release saves the document in the folder `STORE`. A journal there has each load and release.
"""

import collections
import contextlib
import http.client
import itertools
import json
import os
import signal
import threading
import time
import urllib.parse
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import websocket
from harness import DEADLINE_SECONDS, JsClient, JsDriver, Process, WebServer, at_end, free_port, until
from languages import SECRET, metric, metrics, start_servers

pytestmark = pytest.mark.skipif(not {"DOCUMENTS", "GAME"} <= os.environ.keys(), reason="the Rust examples in DOCUMENTS and GAME")

RUST, NODE, MIXED = ["Rust"] * 3, ["Node.js"] * 3, ["Rust", "Node.js", "Rust"]
# The default client begins with long-polling.
TRANSPORTS = [["polling", "websocket"], ["websocket", "polling"], ["polling"]]


def setups(*quick: list[str]) -> list[Any]:
    named = {"Rust": RUST, "Node.js": NODE, "mixed": MIXED}
    return [pytest.param(setup, id=name, marks=[pytest.mark.slow] * (setup not in quick)) for name, setup in named.items()]


class Site:
    """Linked servers with one store."""

    def __init__(self, languages: list[str], store: Path, idle_ms: int = 600_000, **variables: object) -> None:
        self.driver = JsDriver()
        self._store = store
        self._variables = {"program": "documents", "STORE": store, "IDLE_MS": idle_ms, **variables}
        self.servers = start_servers(*languages, **self._variables)

    def add(self, language: str, **variables: object) -> None:
        seeds = ",".join(server.listen for server in self.servers)
        self.servers = [
            *self.servers,
            *start_servers(language, others=len(self.servers), ROOMCAST_SEEDS=seeds, **self._variables | variables),
        ]

    def remove(self, server: Process) -> None:
        self.servers = [other for other in self.servers if other is not server]

    def clients(self, url: str, name: str, is_player: bool = False, **options: object) -> list[JsClient]:
        """One for each choice of transports."""
        each = [{"transports": transports} for transports in TRANSPORTS]
        clients = self.driver.connect(url, len(each), each=each, query={"doc": name} | ({"player": 1} if is_player else {}), **options)
        for client in clients:
            at_end(client.close)
        return clients

    def journal(self, name: str) -> list[str]:
        return (self._store / f"{name}.journal").read_text().splitlines()


@pytest.fixture(scope="module", params=setups(RUST, NODE))
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Site:
    return Site(request.param, tmp_path_factory.mktemp("store"))


@contextlib.contextmanager
def respond(server: Process, path: str, body: Any = None) -> Iterator[http.client.HTTPResponse]:
    with contextlib.closing(http.client.HTTPConnection(server.address, timeout=DEADLINE_SECONDS)) as connection:
        connection.request("GET" if body is None else "POST", path, body)
        yield connection.getresponse()


def ask(server: Process, path: str, body: Any = None) -> Any:
    with respond(server, path, body) as response:
        text = response.read()
        assert response.status == 200, text
        return json.loads(text)


def report(server: Process) -> Any:
    with urllib.request.urlopen(f"http://{server.admin}/cluster") as response:
        return json.load(response)


def at_once(function: Callable[[Process], Any], servers: list[Process]) -> list[Any]:
    with ThreadPoolExecutor(len(servers)) as pool:
        return list(pool.map(function, servers))


def test_all_clients_of_a_key_reach_one_holder(site: Site) -> None:
    clients = [client for server in site.servers for client in site.clients(f"http://{server.address}", "clients", wait=False)]
    balanced = site.clients(site.driver.balance(free_port(), site.servers), "clients", wait=False)
    clients += balanced
    until(lambda: all(client.received("holder") for client in clients), lambda: clients)
    until(lambda: all(client.transport == "websocket" for client in clients[::3]), lambda: clients)
    [holder] = {client.call("edit", str(number)) for number, client in enumerate(clients)}
    assert all(client.received("holder") == [holder] for client in clients)
    assert ask(site.servers[0], "/state?doc=clients") == {"holder": holder, "edits": list(map(str, range(len(clients))))}
    assert site.journal("clients") == [f"{holder} load"]


def test_simultaneous_clients_and_requests_for_a_new_key_reach_one_holder(site: Site) -> None:
    for name in [f"race{number}" for number in range(5)]:
        clients = [client for server in site.servers for client in site.clients(f"http://{server.address}", name, wait=False)]
        answers = at_once(lambda server, name=name: ask(server, f"/edit?doc={name}", server.id), site.servers)
        [holder] = {answer["holder"] for answer in answers}
        until(lambda clients=clients, holder=holder: all(it.received("holder") == [holder] for it in clients), lambda it=clients: it)
        assert site.journal(name) == [f"{holder} load"]


def test_any_server_serves_requests_and_clients_without_a_key(site: Site) -> None:
    for server in site.servers:
        assert ask(server, "/state")["holder"] == server.id
        [client] = site.driver.connect(f"http://{server.address}", 1)
        at_end(client.close)
        assert until(lambda client=client: client.received("holder")) == [server.id]


def test_uploads_and_event_streams_reach_the_holder(site: Site) -> None:
    body = bytes(range(256)) * 8192
    for holder in site.servers[:2]:
        query = f"?doc=bodies{holder.id}"
        assert ask(holder, "/adopt", f"bodies{holder.id}")
        for server in site.servers:
            # An iterator is sent in chunks.
            for upload in body, iter([body[:1000], body[1000:]]):
                assert ask(server, f"/upload{query}", upload) == {"holder": holder.id, "bytes": len(body), "sum": sum(body)}
            with respond(server, f"/events{query}") as events:
                assert events.readline().decode() == f"data: {holder.id}\n"


def test_a_session_id_on_an_ordinary_route_does_not_evade_the_key(site: Site) -> None:
    holder = site.servers[0]
    assert ask(holder, "/adopt", "evaded") and ask(holder, "/state?doc=evaded")["holder"] == holder.id
    sessions = ["unknown"]
    for server in site.servers:
        with respond(server, "/socket.io/?EIO=4&transport=polling") as handshake:
            sessions.append(json.loads(handshake.read()[1:])["sid"])
    for server, session, rest in itertools.product(site.servers, sessions, ["", "&EIO=4"]):
        with respond(server, f"/state?doc=evaded&sid={session}{rest}") as response:
            text = response.read()
            # With Engine.IO's parameters, it may also count as a request of an unknown session.
            assert (rest and response.status == 400) or json.loads(text)["holder"] == holder.id, (server.id, session, rest, text)
    assert site.journal("evaded") == [f"{holder.id} load"]


def test_a_claim_succeeds_in_one_process(site: Site) -> None:
    results = at_once(lambda server: ask(server, "/claim", "timer"), site.servers)
    assert sorted(results) == [False, False, True]
    assert [ask(server, "/claim", "timer") for server in site.servers] == results


def test_only_the_process_whose_claim_has_succeeded_holds_the_key(site: Site) -> None:
    results = at_once(lambda server: ask(server, "/claim", "held"), site.servers)
    assert sorted(results) == [False, False, True]
    assert [ask(server, "/holds", "held") for server in site.servers] == results


def test_an_adopted_key_draws_its_requests(site: Site) -> None:
    for holder, other in itertools.pairwise(site.servers):
        name = f"adopted{holder.id}"
        assert ask(holder, "/adopt", name) and ask(holder, "/adopt", name)
        assert ask(other, f"/state?doc={name}")["holder"] == holder.id
        assert not ask(other, "/claim", name)
        assert not ask(other, "/adopt", name)
    counts = {server.id: (metric(server, "keys"), 0) for server in site.servers}
    assert counts[site.servers[0].id][0] > 0
    until(
        lambda: {it["id"]: (it["metrics"]["keys"], it["metrics"]["key_conflicts"]) for it in report(site.servers[0])["servers"]} == counts
    )


def test_a_bad_key_gives_status_400(site: Site) -> None:
    for server, path in itertools.product(site.servers[:2], ["/state?", "/socket.io/?EIO=4&transport=polling&"]):
        refusals = metric(server, "key_refusals_total")
        for name in "unreadable", "x" * 257:
            with respond(server, f"{path}doc={name}") as response:
                assert response.status == 400
        assert metric(server, "key_refusals_total") == refusals + 2
    for name in "é" * 128, "ключ 🔑", "\0\r\n", " ", "0":
        [_] = {ask(server, f"/upload?doc={urllib.parse.quote(name)}", b"1")["holder"] for server in site.servers}


@pytest.mark.parametrize("languages", setups(RUST))
def test_a_key_is_released_only_when_it_is_idle(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:2], tmp_path, idle_ms=200)
    first, second = site.servers
    clients = site.clients(f"http://{first.address}", "used")
    assert clients[0].call("edit", "kept") == first.id
    with respond(first, "/events?doc=streamed") as events:
        assert events.readline() and ask(second, "/state?doc=streamed")["holder"] == first.id
        ask(first, "/edit?doc=unused", "saved")
        until(lambda: site.journal("unused") == [f"{first.id} load", f"{first.id} idle"])
        assert site.journal("used") == site.journal("streamed") == [f"{first.id} load"]
    for client in clients:
        client.leave()
    until(lambda: metric(first, "keys") == 0, lambda: [site.journal("used"), site.journal("streamed")])
    assert site.journal("used") == site.journal("streamed") == [f"{first.id} load", f"{first.id} idle"]
    assert [ask(second, f"/state?doc={name}")["edits"] for name in ("used", "unused")] == [["kept"], ["saved"]]


@pytest.mark.parametrize("languages", setups(MIXED))
def test_a_timer_keeps_its_key_beyond_the_idle_time(languages: list[str], tmp_path: Path) -> None:
    servers = Site(languages[:2], tmp_path, idle_ms=200).servers
    for server in servers:
        assert ask(server, "/claim", server.id) and ask(server, "/adopt", f"idle{server.id}")
    until(lambda: not any(ask(server, "/holds", f"idle{server.id}") for server in servers))
    assert [ask(server, "/claim", holder.id) for holder in servers for server in servers] == [True, False, False, True]


@pytest.mark.parametrize("languages", setups(MIXED))
def test_a_key_can_be_looked_up(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:2], tmp_path, OPTIONS="async")
    body = bytes(range(256)) * 1024
    for holder, other in itertools.permutations(site.servers):
        assert ask(holder, f"/state?doc={holder.id}")["holder"] == holder.id
        assert ask(other, f"/upload?doc={holder.id}", body) == {"holder": holder.id, "bytes": len(body), "sum": sum(body)}
        assert {client.call("edit", "") for client in site.clients(f"http://{other.address}", holder.id)} == {holder.id}
        with respond(other, "/state?doc=unreadable") as response:
            assert response.status == 400


@pytest.mark.parametrize("languages", setups())
def test_a_server_without_key_of_is_a_problem(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:1], tmp_path)
    site.add(languages[1], OPTIONS="none")
    routing, other = site.servers
    site.clients(f"http://{other.address}", "split")

    def problems() -> list[Any]:
        cluster = report(routing)
        is_current = sorted(server["clients"] for server in cluster["servers"] if server["state"] == "ready") == [0, len(TRANSPORTS)]
        return [is_current, *((problem["kind"], problem["servers"]) for problem in cluster["problems"])]

    until(lambda: problems() == [True, *[("keys", [other.id])] * (languages[0] == languages[1])], problems)


@pytest.mark.parametrize("languages", setups(RUST, NODE))
def test_a_deploy_saves_what_the_players_had(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:2], tmp_path)
    closing, staying = site.servers
    # More clients than a batch has, and each key has both old and new connections.
    names = [f"game{number}" for number in range(12)]
    assert all(ask(closing, "/adopt", name) for name in names)
    for server in site.servers:
        for name in names:
            assert all(client.call("edit", "kept") for client in site.clients(f"http://{server.address}", name, is_player=True))
    closing.signal()
    assert closing.wait() == 0
    for name in names:
        assert site.journal(name) == [f"{closing.id} {step}" for step in ["load", "shutdown", *["closed"] * 6]]
        assert ask(staying, f"/state?doc={name}")["edits"] == ["kept"] * 6


@pytest.mark.parametrize("languages", setups())
def test_a_stop_of_all_servers_saves_what_the_players_had(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:2], tmp_path)
    holder, forwarder = site.servers
    # The holder has the more clients, so the forwarder closes a key's clients before its release is due.
    names = [f"game{number}" for number in range(40)]
    for name in names:
        assert ask(holder, "/adopt", name)
        for server in [holder, forwarder] if name.endswith("0") else [holder, holder]:
            assert all(client.call("edit", "kept") for client in site.clients(f"http://{server.address}", name, is_player=True))
    holder.signal()
    until(lambda: any(len(site.journal(name)) > 1 for name in names))
    forwarder.signal()
    assert [holder.wait(), forwarder.wait()] == [0, 0]
    assert [name for name in names if json.loads((tmp_path / f"{name}.json").read_text()) != ["kept"] * 6] == []


@pytest.mark.parametrize("languages", setups())
def test_a_silent_client_hardly_delays_the_save(languages: list[str], tmp_path: Path) -> None:
    # A WebSocket has 5 s to confirm its last messages, and the key's work has 15 s.
    site = Site(languages[:1], tmp_path)
    [server] = site.servers
    with contextlib.closing(
        websocket.create_connection(f"ws://{server.address}/socket.io/?EIO=4&transport=websocket&doc=silent&player=1")
    ) as silent:
        silent.recv()
        silent.send("40")
        silent.recv()
        assert ask(server, "/adopt", "slow")
        site.clients(f"http://{server.address}", "slow")[1].emit("slow", 4000)
        server.wait_for("a slow handler has begun")
        server.signal()
        until(lambda: len(site.journal("silent")) == 3, lambda: site.journal("silent"))
        assert site.journal("silent")[1:] == [f"{server.id} shutdown", f"{server.id} closed"] and len(site.journal("slow")) == 1


@pytest.mark.parametrize("languages", setups())
def test_a_move_that_would_cut_a_handler_off_leaves_the_key_as_it_was(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:1], tmp_path, OPTIONS="rebalance")
    [old] = site.servers
    names = [f"busy{number}" for number in range(12)]
    each = [{"query": {"doc": name, "player": 1}} for name in names]
    clients = site.driver.connect(f"http://{old.address}", len(names), each=each)
    for client in clients:
        assert client.call("edit", "kept")
        client.emit("slow", 600_000)
    site.add(languages[1])
    deadline = time.monotonic() + 120
    while len(closed := [name for name, client in zip(names, clients, strict=True) if not client.connected]) < 2:
        assert time.monotonic() < deadline, closed
        time.sleep(1)
    for name in closed:
        assert ask(old, f"/state?doc={name}") == {"holder": old.id, "edits": ["kept"]} and site.journal(name) == [f"{old.id} load"]


@pytest.mark.parametrize("languages", setups())
def test_a_holder_knows_that_a_forwarder_has_closed_its_clients(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages[:2], tmp_path)
    staying, closing = site.servers
    assert ask(staying, "/adopt", "forwarded")
    forwarded = site.clients(f"http://{closing.address}", "forwarded", is_player=True)
    until(lambda: forwarded[0].transport == "websocket" and all(client.received("holder") for client in forwarded))
    closing.signal()
    assert closing.wait() == 0
    until(lambda: len(site.journal("forwarded")) == 4, lambda: site.journal("forwarded"))
    assert site.journal("forwarded")[1:] == [f"{staying.id} closed"] * 3


@pytest.mark.parametrize("languages", setups())
def test_a_release_awaits_only_its_own_handlers_and_the_exit_code_shows_a_cut(languages: list[str], tmp_path: Path) -> None:
    # So handlers have 6 s in a shutdown.
    site = Site(languages[:2], tmp_path, ROOMCAST_DRAIN_TIMEOUT="2s")
    for server, slow_ms, code in zip(site.servers, [4000, 600_000], [0, 1], strict=True):
        quick, slow = f"quick{server.id}", f"slow{server.id}"
        assert ask(server, "/adopt", quick) and ask(server, "/adopt", slow)
        site.clients(f"http://{server.address}", quick)
        site.clients(f"http://{server.address}", slow)[1].emit("slow", slow_ms)
        server.wait_for("a slow handler has begun")
        server.signal()
        until(lambda quick=quick: len(site.journal(quick)) == 2)
        assert code == 0 or len(site.journal(slow)) == 1
        assert server.wait() == code
        assert json.loads((tmp_path / f"{slow}.json").read_text()) == ["slow"] * (code == 0)


@pytest.mark.parametrize("languages", setups(MIXED))
def test_free_keys_go_to_the_servers_with_few(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages, tmp_path)
    holders = collections.Counter(ask(site.servers[0], f"/state?doc=new{number}")["holder"] for number in range(120))
    assert all(32 <= holders[server.id] <= 48 for server in site.servers), holders


@pytest.mark.parametrize("languages", setups())
def test_rebalancing_levels_live_keys_after_a_rolling_restart_and_loses_no_edit(languages: list[str], tmp_path: Path) -> None:
    site, port = Site(languages, tmp_path, OPTIONS="rebalance"), free_port()
    names = [f"live{number}" for number in range(120)]
    each = [{"query": {"doc": name}} for name in names]
    clients = site.driver.connect(site.driver.balance(port, site.servers), len(names), each=each, reconnection=True)
    acknowledged: dict[str, list[str]] = {name: [] for name in names}

    def edit_all() -> None:
        for name, client in zip(names, clients, strict=True):
            if client.connected and is_acknowledged(client, edit := uuid.uuid4().hex):
                acknowledged[name].append(edit)

    for old, language in zip(site.servers, languages, strict=True):
        edit_all()
        site.remove(old)
        site.driver.balance(port, site.servers)
        old.signal()
        assert old.wait() == 0
        until(lambda: sum(metric(server, "keys") for server in site.servers) == len(names))
        site.add(language)
        site.driver.balance(port, site.servers)
    assert metric(site.servers[-1], "keys") == 0
    deadline = time.monotonic() + 300
    while min(counts := [metric(server, "keys") for server in site.servers]) < 32 or max(counts) > 48:
        assert time.monotonic() < deadline, counts
        edit_all()
        time.sleep(1)
    for name, client in zip(names, clients, strict=True):
        edits = ask(site.servers[0], f"/state?doc={name}")["edits"]
        assert acknowledged[name] and list(filter(set(acknowledged[name]).__contains__, edits)) == acknowledged[name]
        client.close()


@pytest.mark.parametrize("languages", setups(NODE))
def test_a_crash_frees_the_keys(languages: list[str], tmp_path: Path) -> None:
    site = Site(languages, tmp_path)
    crashed, *others = site.servers
    assert ask(crashed, "/edit?doc=a", "unsaved")["holder"] == crashed.id and ask(crashed, "/claim", "timer")
    clients = [client for server in others for client in site.clients(f"http://{server.address}", "a", reconnection=True)]
    until(lambda: all(client.received("holder") for client in clients), lambda: clients)
    with contextlib.closing(http.client.HTTPConnection(others[0].address, timeout=DEADLINE_SECONDS)) as running:
        running.request("GET", "/slow?doc=a")
        crashed.wait_for("a slow request has begun")
        crashed.signal(signal.SIGKILL)
        crashed.wait()
        assert running.getresponse().status == 502
    states = at_once(lambda server: ask(server, "/state?doc=a"), others)
    holder = states[0]["holder"]
    assert states == [{"holder": holder, "edits": []}] * 2
    until(lambda: all(client.received("holder") == [crashed.id, holder] for client in clients), lambda: clients)
    assert sorted(ask(server, "/claim", "timer") for server in others) == [False, True]
    assert site.journal("a") == [f"{crashed.id} load", f"{holder} load"]


@pytest.mark.parametrize("languages", setups())
def test_a_slow_request_outlasts_the_shutdown_of_its_holder_or_forwarder(languages: list[str], tmp_path: Path) -> None:
    closing, staying = Site(languages[:2], tmp_path).servers
    assert ask(closing, "/adopt", "leaves") and ask(staying, "/adopt", "stays")
    with ThreadPoolExecutor(3) as pool:
        requests = [(closing, "leaves"), (staying, "leaves"), (closing, "stays")]
        answers = [pool.submit(ask, server, f"/slow?doc={name}") for server, name in requests]
        closing.wait_for("a slow request has begun", 2)
        staying.wait_for("a slow request has begun")
        closing.signal()
        assert [answer.result()["holder"] for answer in answers] == [closing.id, closing.id, staying.id]
    assert closing.wait() == 0
    assert ask(staying, "/state?doc=leaves") == {"holder": staying.id, "edits": ["slow", "slow"]}


@pytest.mark.parametrize("languages", setups())
def test_a_rolling_restart_splits_no_room_and_loses_no_edit(languages: list[str], tmp_path: Path) -> None:
    check_rolling_restart(Site(languages, tmp_path), languages)


def check_rolling_restart(site: Site, successors: list[str]) -> None:
    """Replaces each server in turn with one in the next of these languages, while all keys are edited."""
    port, is_done = free_port(), threading.Event()
    names = [f"of{server.id}" for server in site.servers]
    for server, name in zip(site.servers, names, strict=True):
        assert ask(server, f"/state?doc={name}")["holder"] == server.id
    url = site.driver.balance(port, site.servers)
    clients = {name: site.clients(url, name, reconnection=True, reconnectionDelay=50, reconnectionDelayMax=200) for name in names}
    # Each writer's acknowledged edits, by document and writer.
    acknowledged: dict[tuple[str, int], list[str]] = {(name, writer): [] for name in names for writer in range(len(TRANSPORTS) + 1)}
    # As behind a load balancer, a server's requests end before its signal.
    choosing = {name: threading.Lock() for name in names}

    def write(name: str, writer: int) -> None:
        for number in itertools.takewhile(lambda _: not is_done.wait(0.02), itertools.count()):
            edit = f"{writer}-{number}"
            if writer == len(TRANSPORTS):
                with choosing[name]:
                    ask(site.servers[number % len(site.servers)], f"/edit?doc={name}", edit)
            elif not is_acknowledged(clients[name][writer], edit):
                continue
            acknowledged[name, writer].append(edit)

    def let_all_write() -> None:
        counts = {writer: len(edits) for writer, edits in acknowledged.items()}
        for writer, count in counts.items():
            # A writer that has failed is done.
            until(lambda it=writer, count=count: len(acknowledged[it]) > count + 2 or any(map(Future.done, writers)), lambda: clients)

    with ThreadPoolExecutor(len(acknowledged)) as pool:
        writers = [pool.submit(write, *writer) for writer in acknowledged]
        try:
            for old, successor in zip(site.servers, successors, strict=True):
                let_all_write()
                site.remove(old)
                site.driver.balance(port, site.servers)
                for lock in choosing.values():
                    with lock:
                        pass
                old.signal()
                assert old.wait() == 0
                site.add(successor)
                site.driver.balance(port, site.servers)
            let_all_write()
        finally:
            is_done.set()
    for writer in writers:
        writer.result()

    for name in names:
        edits = ask(site.servers[0], f"/state?doc={name}")["edits"]
        for writer in range(len(TRANSPORTS) + 1):
            expected = acknowledged[name, writer]
            assert list(filter(set(expected).__contains__, edits)) == expected
        holders = [line.split()[0] for line in site.journal(name)[::2]]
        assert len(holders) > 1
        assert site.journal(name) == [f"{holder} {step}" for holder in holders for step in ("load", "shutdown")][:-1]
    assert [metric(server, "key_refusals_total") + metric(server, "key_conflicts_total") for server in site.servers] == [0] * 3


def is_acknowledged(client: JsClient, edit: str) -> bool:
    """A call fails if its client is disconnected first."""
    try:
        return bool(client.call("edit", edit))
    except AssertionError as error:
        if "has failed" not in str(error):
            raise
        return False


@pytest.mark.slow
def test_the_example_game_continues_through_a_restart(tmp_path: Path) -> None:
    first_port = free_port(2)
    env = {"ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": f"127.0.0.1:{first_port}-{first_port + 1}", "GAMES": tmp_path}

    def start(number: int) -> WebServer:
        port, admin = free_port(), f"127.0.0.1:{free_port()}"
        own = {"HTTP": f"127.0.0.1:{port}", "ROOMCAST_LISTEN": f"127.0.0.1:{first_port + number}", "ROOMCAST_STATUS": admin}
        server = WebServer(os.environ["GAME"], port=port, env=env | own).wait_until_listening()
        server.address, server.admin = own["HTTP"], admin
        return server

    def take(client: JsClient, count: int, state: dict[str, int]) -> None:
        assert client.call("take", count)
        until(lambda: ann.received("state")[-1:] == bob.received("state")[-1:] == [state], lambda: [ann.events, bob.events])

    first, second, driver = start(0), start(1), JsDriver()
    until(lambda: all('state="up"} 1' in metrics(server) for server in (first, second)))
    [ann] = driver.connect(first.url, query={"game": "a"})
    [bob] = driver.connect(second.url, query={"game": "a"}, reconnection=True)
    take(ann, 3, {"sticks": 18, "turns": 1})
    assert not bob.call("take", 4)

    first.signal()
    assert first.wait() == 0
    until(lambda: bob.connects == 2 and not ann.connected, lambda: [ann, bob])
    restarted = start(0)
    ann.reconnect(restarted.url)
    take(bob, 2, {"sticks": 16, "turns": 2})
    take(ann, 1, {"sticks": 15, "turns": 3})
    assert ask(restarted, "/state?game=a") == ask(second, "/state?game=a") == {"sticks": 15, "turns": 3}
