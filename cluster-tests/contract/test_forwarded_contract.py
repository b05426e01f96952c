"""Through outages, crashes, exits and deploys, a forwarded client gets what a direct client beside it gets."""

import contextlib
import select
import signal
import socket
import threading
import time
from itertools import islice

import pytest
from harness import at_end, free_port, js_clients, until
from languages import AUTH, metric, needs_rust, start_servers
from roomcast.testing._relay import Relay, Rule

pytestmark = needs_rust
# The other server of each row.
PARTNERS = {"Rust": "Node.js", "Node.js": "Rust", "asyncio": "Node.js", "threads": "Rust", "gevent": "Node.js"}
LANGUAGES = ["Rust", "Node.js", "asyncio"]
ENDINGS = {
    "Rust": ["shutdown", "stop", "return"],
    "Node.js": ["shutdown", "exit", "exception"],
    "asyncio": ["shutdown"],
    "threads": ["shutdown", "exit", "return"],
    "gevent": ["exit"],
}
# These wait neither for a link nor for an outage.
IMMEDIATE = [("Rust", "stop"), ("Rust", "return")]
# By the final transport.
TRANSPORTS = {"websocket": {}, "polling": {"transports": ["polling"]}}
RECONNECTION = {"reconnection": True, "reconnectionDelay": 100}
GROUP_CLIENTS = 5
# Above the link timeout, and within the resume window.
OUTAGE_SECONDS = 8
# Well below the silence that ends a trunk, so only evidence of the peer's end can meet it.
EVIDENCE_SECONDS = 12
# How long a cut keeps the last messages in the trunk.
HOLD_SECONDS = 0.3
# An ending server spares a new WebSocket for this long, which would outlast that cut.
UPGRADE_SECONDS = 1
# A shutdown closes this many in three batches.
DRAINED_CLIENTS = 120


class Pair:
    """Two servers with a relay between them. The `subject` has the given language and role, and its `partner` always survives."""

    def __init__(self, language, role, ending="shutdown"):
        self.is_immediate = (language, ending) in IMMEDIATE
        self.relay = Relay()
        at_end(self.relay.close)
        self.ports = [free_port(), free_port()]
        addresses = [self.relay.attach(number, port) for number, port in enumerate(self.ports)]

        def start(number, name, **variables):
            variables |= {"ROOMCAST_LISTEN": f"127.0.0.1:{self.ports[number]}", "ROOMCAST_ADVERTISE": addresses[number]}
            # Periodic broadcasts would use up the pending polls, and a handover of the replay log would delay each exit.
            variables |= {"PAUSE_US": 10**9, "KEEP": 0}
            return start_servers(name, others=number, ROOMCAST_SEEDS=",".join(addresses[:number]), **variables)[0]

        self.partner = start(0, PARTNERS[language])
        # An owner that waited for its link would give the trunk time by accident.
        self.subject = start(1, language, ENDING=ending, LAST="local" if role == "owner" else "all")
        self.owner, self.forwarder = (self.subject, self.partner) if role == "owner" else (self.partner, self.subject)
        [self.witness] = js_clients(f"http://{self.partner.address}", auth={"rooms": ["witness"]}, transports=["websocket"])
        # Each client with its final transport.
        self.clients = {}

    def connect(self, last=tuple(TRANSPORTS)):
        """Returns the subject's direct clients and the forwarded ones, each by transport.

        The last broadcast is for all direct clients, and for the forwarded ones with a transport in `last`.
        """
        fallback = {"fallback": self.partner.address}
        ways = [
            ({"owner": self.subject.address, **fallback}, ["chat", "direct"], TRANSPORTS),
            ({"owner": self.owner.address, "forwarder": self.forwarder.address, **fallback}, ["chat"], last),
        ]
        each = [
            {"route": route, "auth": {"rooms": [*rooms, "last"] if transport in addressed else rooms}, **options}
            for route, rooms, addressed in ways
            for transport, options in TRANSPORTS.items()
            for _ in range(GROUP_CLIENTS)
        ]
        clients = iter(js_clients(None, len(each), each=each, **RECONNECTION))
        direct, forwarded = [{transport: list(islice(clients, GROUP_CLIENTS)) for transport in TRANSPORTS} for _ in ways]
        self.clients = {client: transport for way in (direct, forwarded) for transport in way for client in way[transport]}
        self.check_service("before")
        assert metric(self.forwarder, "forwarded_clients") == GROUP_CLIENTS
        return direct, forwarded

    def check_service(self, text):
        """Each client is on its final transport, receives, and is heard. It sends last, so its next poll is pending afterwards."""
        clients = self.clients
        until(lambda: all(has_joined(it) and it.transport == clients[it] for it in clients) and has_joined(self.witness), lambda: clients)
        self.witness.emit("say", "chat", text)
        until(lambda: all(text in it.received("other") for it in clients), lambda: clients)
        self.wait_until_heard(self.send(clients, text))

    def send(self, clients, text):
        messages = {client: f"{text} {client.transport} {client.sid}" for client in clients}
        for client, message in messages.items():
            client.emit("say", "witness", message)
        return list(messages.values())

    def wait_until_heard(self, messages):
        def wrong():
            heard = self.witness.received("other")
            return [message for message in messages if heard.count(message) != 1]

        until(lambda: not wrong(), lambda: f"not heard exactly once: {wrong()}", EVIDENCE_SECONDS)

    @contextlib.contextmanager
    def cut(self):
        self.relay.rules = dict.fromkeys([(0, 1), (1, 0)], Rule(cut=True))
        yield
        self.relay.rules = {}

    @contextlib.contextmanager
    def stall(self):
        self.subject.signal(signal.SIGSTOP)
        yield
        self.subject.signal(signal.SIGCONT)

    def end(self, direct, prepare=lambda: None):
        """The subject broadcasts and ends, while a cut keeps the messages since `prepare` in the trunk."""
        with contextlib.nullcontext() if self.is_immediate else self.cut():
            prepare()
            self.subject.signal(signal.SIGUSR2)
            until(lambda: not any(map(lacking_last, direct.values())), lambda: direct)
            if self.is_immediate:
                self.subject.signal()
            time.sleep(HOLD_SECONDS)
        self.wait_for_end()

    def wait_for_end(self):
        self.subject.wait()
        self.relay.detach(self.ports[1])

    def check_takeover(self):
        """After the subject's end, each client has reconnected once, and only the new sessions remain."""

        def remaining():
            return metric(self.partner, "clients") - 1, metric(self.partner, "forwarded_clients")

        def has_taken_over():
            return all(it.connects > 1 for it in self.clients) and remaining() == (len(self.clients), 0)

        until(has_taken_over, lambda: (remaining(), self.clients), EVIDENCE_SECONDS)
        self.check_service("after")
        assert [it for it in self.clients if len(it.disconnects) != 1] == []
        assert self.witness.disconnects == []


class HeldUpgrade:
    """A load balancer for the WebSockets of one client. The first waits for `release`, and goes to the forwarding server.

    It takes a keep-alive connection from before the shutdown, or else a new one. Only a closed port makes it go to the owner.
    """

    def __init__(self, pair):
        self.release = threading.Event()
        self.is_at_owner = False
        self._pair = pair
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._kept = dial(pair.forwarder)
        self.port = self._listener.getsockname()[1]
        for end in (self._listener.close, self._kept.close, self.release.set):
            at_end(end)
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        route = self._to_forwarder
        with contextlib.suppress(OSError):
            while True:
                with self._listener.accept()[0] as near, contextlib.suppress(OSError), route(near.recv(1 << 16)) as far:
                    while data := (source := select.select([near, far], [], [])[0][0]).recv(1 << 16):
                        (far if source is near else near).sendall(data)
                route = self._to_owner

    def _to_forwarder(self, request):
        self.release.wait()
        with contextlib.suppress(ConnectionError):
            self._kept.sendall(request)
            if self._kept.recv(1, socket.MSG_PEEK):
                return self._kept
        try:
            return dial(self._pair.forwarder, request)
        except ConnectionError:
            return self._to_owner(request)

    def _to_owner(self, request):
        self.is_at_owner = True
        return dial(self._pair.owner, request)


def dial(server, request=b""):
    connection = socket.create_connection(server.address.split(":"))
    connection.sendall(request)
    return connection


def has_joined(client):
    return client.connected and len(client.received("joined")) == client.connects


def lacking_last(clients):
    return [client for client in clients if client.received("last") != ["goodbye"]]


def endings(*quick):
    rows = [(language, ending) for language in ENDINGS for ending in ENDINGS[language]]
    return [row if row in quick else pytest.param(*row, marks=pytest.mark.slow) for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize(("outage", "role"), [(Pair.cut, "owner"), (Pair.stall, "owner"), (Pair.stall, "forwarder")])
def test_a_short_outage_loses_nothing(language, outage, role):
    pair = Pair(language, role)
    pair.connect()
    texts = [str(second) for second in range(OUTAGE_SECONDS)]
    sent = []
    with outage(pair):
        for text in texts:
            pair.witness.emit("say", "chat", text)
            sent += pair.send(pair.clients, text)
            time.sleep(1)
    until(lambda: all(it.disconnects or texts[-1] in it.received("other") for it in pair.clients), lambda: pair.clients)
    pair.check_service("after")
    assert [it for it in pair.clients if it.disconnects] == []
    assert [it for it in pair.clients if it.received("other") != ["before", *texts, "after"]] == []
    pair.wait_until_heard(sent)
    assert metric(pair.owner, "clients") + metric(pair.forwarder, "clients") == len(pair.clients) + 1


@pytest.mark.slow
@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("role", ["owner", "forwarder"])
def test_a_crash_leaves_no_session_behind(language, role):
    pair = Pair(language, role)
    pair.connect()
    pair.subject.kill()
    pair.wait_for_end()
    pair.check_takeover()


@pytest.mark.parametrize(
    ("language", "ending"), [*endings(("Node.js", "exception")), pytest.param("asyncio", "exit", marks=pytest.mark.slow)]
)
def test_an_ending_owner_delivers_its_last_emit(language, ending):
    pair = Pair(language, "owner", ending)
    direct, forwarded = pair.connect()
    pair.end(direct)
    pair.check_takeover()
    assert {transport: len(lacking_last(clients)) for transport, clients in forwarded.items()} == {"websocket": 0, "polling": 0}


@pytest.mark.parametrize(("language", "ending"), endings(("gevent", "exit")))
def test_an_ending_forwarder_delivers_in_both_directions(language, ending):
    pair = Pair(language, "forwarder", ending)
    # After a response, the next poll would find the port closed, and the client would end its session before its POST arrives.
    direct, forwarded = pair.connect(last=["websocket"])
    time.sleep(UPGRADE_SECONDS)
    sent = []

    def send():
        sent.extend(pair.send(forwarded["websocket"] + forwarded["polling"], "last"))
        # One process has all clients, so the server reads this message after the others.
        direct["polling"][0].emit("say", "direct", "read")
        until(lambda: "read" in direct["websocket"][0].received("other"))
        time.sleep(HOLD_SECONDS)

    pair.end(direct, send)
    pair.check_takeover()
    # The broadcast takes the link to the owner first.
    if not pair.is_immediate:
        assert lacking_last(forwarded["websocket"]) == [], "the last broadcast is missing"
    pair.wait_until_heard(sent)


@pytest.mark.parametrize("language", [it if it == "Node.js" else pytest.param(it, marks=pytest.mark.slow) for it in PARTNERS])
def test_an_upgrade_at_a_draining_server_leaves_nobody_on_long_polling(language):
    pair = Pair(language, "forwarder")
    lagging, *drained = js_clients(f"http://{pair.forwarder.address}", 1 + DRAINED_CLIENTS, auth={"rooms": []}, transports=["websocket"])
    # It prolongs the shutdown beyond the last batch.
    lagging.pause()
    # By the number of clients that the server has closed before.
    upgrades = {closed: HeldUpgrade(pair) for closed in (0, 1, DRAINED_CLIENTS)}
    each = [{"transportOptions": {"websocket": {"port": upgrade.port}}} for upgrade in upgrades.values()]
    pair.clients = dict.fromkeys(js_clients(f"http://{pair.owner.address}", len(each), each=each, auth=AUTH, **RECONNECTION), "websocket")
    until(lambda: all(map(has_joined, pair.clients)), lambda: pair.clients)

    pair.subject.signal()
    until(lambda: metric(pair.subject, "draining"))
    for closed, upgrade in upgrades.items():
        until(lambda closed=closed: sum(not it.connected for it in drained) >= closed)
        upgrade.release.set()
    time.sleep(HOLD_SECONDS)
    lagging.resume()
    pair.wait_for_end()
    until(lambda: all(it.is_at_owner for it in upgrades.values()), lambda: pair.clients, EVIDENCE_SECONDS)
    pair.check_service("after")
    until(lambda: metric(pair.owner, "clients") == len(pair.clients) + 1, "the end of the old sessions", EVIDENCE_SECONDS)
