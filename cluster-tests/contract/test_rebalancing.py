"""A pool of servers in all languages levels out, and its clients with replay notice nothing but a reconnect."""

import json
import re
import urllib.request

import pytest
from harness import DEADLINE_SECONDS, JsDriver, free_port, until
from languages import SERVERS, metric, needs_rust, start_servers

CLIENTS_EACH = 66
EXEMPT_EACH = 2
# The pool settles for 45 s, and a run then closes less than one client a second.
START_SECONDS = 150
LEVEL_SECONDS = 300


def notes(server):
    with urllib.request.urlopen(f"http://{server.admin}/cluster", timeout=DEADLINE_SECONDS) as response:
        return " ".join(json.load(response)["notes"])


class Pool:
    """Starts a server with clients for each name, and then as many empty ones."""

    def __init__(self, names):
        self.first_port = free_port(2 * len(names))
        self.servers = []
        self.old = [self.start(name) for name in names]
        self.driver, self.port = JsDriver(), free_port()
        url = self.driver.balance(self.port, self.old)
        self.exempt = EXEMPT_EACH * len(names)
        self.clients = []
        # The clients connect one after another, so that their order is that of their ages. The oldest would be the first to move.
        for number in range(CLIENTS_EACH * len(names)):
            options = {"auth": {"rooms": ["room0"], "isExempt": number < self.exempt}} | ({} if number % 7 else {"transports": ["polling"]})
            self.clients += self.driver.connect(url, replay=True, reconnection=True, **options)
            until(lambda: self.clients[-1].received("joined"), lambda: self.clients[-1])
        self.new = [self.start(name) for name in names]
        self.driver.balance(self.port, self.servers)

    def start(self, name):
        number = len(self.servers)
        variables = {"ROOMCAST_ID": f"{SERVERS[name][0]}{number}", "ROOMCAST_LISTEN": f"127.0.0.1:{self.first_port + number}"}
        variables |= {"ROOMCAST_SEEDS": f"127.0.0.1:{self.first_port}", "ROOMCAST_REBALANCE": "web", "LOGS_INFO": 1, "PAUSE_US": 2 * 10**6}
        self.servers += start_servers(name, others=number, **variables)
        return self.servers[-1]

    def loads(self):
        return [metric(server, "clients") for server in self.servers]

    def moves(self):
        """Checks what the clients have got, and returns how often each was disconnected."""
        newest = {}
        for client in self.clients:
            for stream, numbers in streams(client).items():
                newest[stream] = max(numbers[-1], newest.get(stream, 0))
        for client in self.clients:
            until(lambda client=client: all(last in streams(client).get(stream, []) for stream, last in newest.items()), lambda: newest)
            assert all(numbers == list(range(numbers[0], numbers[-1] + 1)) for numbers in streams(client).values()), streams(client)
            assert [args for name, args in client.events.copy() if name == "rejoined" and not args[2]] == []
        moves = [len(client.disconnects) for client in self.clients]
        assert not any(moves[: self.exempt])
        return moves


def streams(client):
    """The numbers that a client has received, by room and sender."""
    numbers = {}
    for room, sender, number, _ in (args for name, args in client.events.copy() if name == "said"):
        numbers.setdefault((room, sender), []).append(number)
    return numbers


@needs_rust
@pytest.mark.slow
def test_each_language_moves_its_oldest_clients_except_exempt_ones():
    pool = Pool(["Rust", "Node.js", "asyncio"])
    until(lambda: "in the pool web waits until" in notes(pool.new[0]))
    until(lambda: all(metric(server, "rebalanced_clients_total") >= 5 for server in pool.old), pool.loads, START_SECONDS)
    assert re.search(r"on a2, node1 and rust0, rebalancing in the pool web is moving clients .* \(\d+ closed so far\)", notes(pool.new[0]))
    until(lambda: sum(pool.loads()[3:]) > 0)
    moves = pool.moves()
    # Clients 7, 14 and 21 use long-polling, each on another server.
    assert all(moves[3 * EXEMPT_EACH : 3 * EXEMPT_EACH + 12]) and not any(moves[-12:]), moves
    assert all("rebalancing has started" in server.output for server in pool.old)


@needs_rust
@pytest.mark.slow
def test_a_pool_of_all_languages_levels_out():
    pool = Pool(["Rust", "Node.js", "asyncio", "threads", "gevent"])
    until(lambda: all("rebalancing has ended" in server.output for server in pool.old), pool.loads, LEVEL_SECONDS)
    moves, loads = pool.moves(), pool.loads()
    print(f"loads {loads}, {sum(moves) / len(moves):.2f} moves for each client")
    assert max(loads) <= 1.3 * CLIENTS_EACH / 2 and max(moves) <= 2 and sum(moves) <= len(moves), (loads, moves)
    assert not any("do not reach" in server.output or server.tracebacks for server in pool.servers)
