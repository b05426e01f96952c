"""Seeded plans for `apps/batches.py`, and a client that records its packets and reads only on demand."""

import base64
import collections
import dataclasses
import json
import random
import socket
import ssl
import urllib.request

import msgpack
import wsproto
from default_clients import ASK_ROUTE, UNCOMPRESSED, DefaultClients, assert_route
from harness import DEADLINE_SECONDS, at_end
from roomcast._writes import BATCH_BYTES
from sizes import SMALL_THRESHOLDS, sizes_around
from wsproto import events
from wsproto.extensions import PerMessageDeflate

ROOMS = ["a", "b", "c"]
ROUNDS = 3
CLIENTS = 9
# This one is the official JavaScript client.
DEFAULT_CLIENT = 4
DEFLATES = [None, {}, {"server_max_window_bits": 9}, {"server_no_context_takeover": True}]
Packet = str | bytes


@dataclasses.dataclass
class Site:
    port: int
    tls: ssl.SSLContext | None
    is_msgpack: bool

    def url(self, server: str) -> str:
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port}/{server}/"


class RawClient:
    def __init__(self, site: Site, server: str, deflate: dict | None = None, polls: bool = False, query: str = "", auth: object = None):
        self.packets: list[Packet] = []
        self.has_ended = False
        self.wire_bytes = 0
        self._site = site
        self._server = server
        self._deflate = deflate
        self._query = f"?EIO=4{query}"
        self._unread = collections.deque()
        if polls:
            self._query += "&sid=" + json.loads(self._poll()[1:])["sid"]
            connect = self._encode(0, auth)
            self._poll(b"b" + base64.b64encode(connect) if site.is_msgpack else connect.encode())
            self.sid = self._decode(self._poll().partition("\x1e")[0])["sid"]
        else:
            self._open(server)
            self._receive()
            self._send(self._encode(0, auth))
            self.sid = self._decode(self._read_packet(0))["sid"]
            self.packets.clear()

    def upgrade(self, server: str) -> None:
        self._open(server)
        self._send("2probe")
        assert self._receive() == "3probe"
        self._send("5")

    def begin_call(self, *args: object) -> None:
        self._send(self._encode(2, args, 1))

    def result(self) -> list:
        return self._decode(self._read_packet(3))

    def call(self, *args: object) -> list:
        self.begin_call(*args)
        return self.result()

    def read_until(self, label: str) -> None:
        """Also stops when the server has disconnected this client."""
        while not self.has_ended:
            packet = self._record()
            self.has_ended = packet == "1" or self._type(packet) == 1
            if self._type(packet) == 2 and self._decode(packet)[0] == label:
                return

    def _read_packet(self, kind: int) -> Packet:
        while self._type(packet := self._record()) != kind:
            pass
        return packet

    def _record(self) -> Packet:
        # The place of an upgrade's no-op depends on the timing.
        while (packet := self._receive()) == "6":
            pass
        self.packets.append(packet)
        return packet

    def _type(self, packet: Packet) -> int | None:
        if isinstance(packet, bytes):
            return msgpack.loads(packet)["type"] if self._site.is_msgpack else None
        return int(packet[1]) if packet[1:2].isdigit() else None

    def _decode(self, packet: Packet) -> dict | list:
        if self._site.is_msgpack:
            return msgpack.loads(packet if isinstance(packet, bytes) else base64.b64decode(packet[1:]))["data"]
        return json.loads(packet.lstrip("0123456789"))

    def _encode(self, kind: int, data: object, ack: int | None = None) -> Packet:
        if self._site.is_msgpack:
            return msgpack.dumps({"type": kind, "nsp": "/", "data": data, "id": ack})
        return f"4{kind}{ack or ''}{json.dumps(data or {})}"

    def _poll(self, body: bytes | None = None) -> str:
        url = f"{self._site.url(self._server)}{self._query}&transport=polling"
        with urllib.request.urlopen(url, body, DEADLINE_SECONDS, context=self._site.tls) as response:
            return response.read().decode()

    def _open(self, server: str) -> None:
        self._connect(self._site.port, f"/{server}/{self._query}&transport=websocket", self._site.tls)

    def _connect(self, port: int, target: str, tls: ssl.SSLContext | None) -> None:
        plain = socket.socket()
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # With the loopback interface's large segments, such a small buffer would make TCP wait for its timers.
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        plain.settimeout(DEADLINE_SECONDS)
        plain.connect(("127.0.0.1", port))
        self._socket = tls.wrap_socket(plain) if tls else plain
        at_end(self._socket.close)
        self._protocol = wsproto.WSConnection(wsproto.ConnectionType.CLIENT)
        extensions = [] if self._deflate is None else [PerMessageDeflate(**self._deflate)]
        self._socket.sendall(self._protocol.send(events.Request("test", target, extensions)))
        assert isinstance(self._next_event(), events.AcceptConnection)

    def _send(self, packet: Packet) -> None:
        self._socket.sendall(self._protocol.send(events.Message(packet)))

    def _receive(self) -> Packet:
        parts = []
        while True:
            event = self._next_event()
            assert isinstance(event, events.Message), event
            parts.append(event.data)
            if event.message_finished:
                return ("" if isinstance(event.data, str) else b"").join(parts)

    def _next_event(self) -> events.Event:
        while not self._unread:
            data = self._socket.recv(1 << 16)
            assert data, "the connection has ended"
            self.wire_bytes += len(data)
            self._protocol.receive_data(data)
            self._unread.extend(self._protocol.events())
        return self._unread.popleft()


class ForwardedDefaultClient(RawClient):
    """The official client, whose WebSocket reaches the server's relay. It always reads."""

    def __init__(self, site: Site, server: str, default_clients: DefaultClients, **options: object):
        self._options = options
        self._default_clients = default_clients
        self._via = site.url(f"{server}-relay")
        super().__init__(site, server)
        self._send(ASK_ROUTE)
        assert_route(self._receive(), self._via)

    def _open(self, server: str) -> None:
        # The certificate of the tests names no host.
        target = self._default_clients.target(self._site.url(server), self._via, rejectUnauthorized=False, **self._options)
        self._connect(self._default_clients.port, target, None)


def emit(label: str, to: object = None, form: str = "words", size: int = 50, skipped: tuple = (), asks: bool = False) -> list:
    """`to` has rooms, or the number of a client."""
    return ["emit", label, to, skipped, form, size, asks]


def play(site: Site, server: str, default_clients: DefaultClients, seed: int) -> list[list[Packet]]:
    """Returns the packets of each client. The first one sends the steps, and gets their acknowledgements."""
    rng = random.Random(seed)
    # The round during which a client upgrades, and where.
    upgrades = {1: (rng.randrange(ROUNDS), server), 2: (0, f"{server}-relay"), 3: (rng.randrange(ROUNDS), f"{server}-relay")}
    clients = [
        ForwardedDefaultClient(site, server, default_clients)
        if it == DEFAULT_CLIENT
        else RawClient(site, server, DEFLATES[(seed + it) % len(DEFLATES)], polls=it in upgrades)
        for it in range(CLIENTS)
    ]
    slow = rng.sample(range(1, CLIENTS), 3)
    present = list(range(CLIENTS))
    for now in range(ROUNDS):
        steps = [["join", it, rng.choice(ROOMS)] for it in present]
        for number in range(30):
            steps += _steps(rng, f"{now}.{number}", present)
            if now == 1 and number % 10 == 0:
                steps += _around_the_limit(rng, f"large {number}", count=rng.choice([1, 2, 4]) if number else 1)
        if now >= ROUNDS - 2:
            steps += [emit("farewell"), [["disconnect", "close"][now % 2], present.pop()]]
        clients[0].begin_call("play", [it.sid for it in clients], [*steps, emit(f"end of {now}")])
        for number, (when, where) in upgrades.items():
            if when == now:
                clients[number].upgrade(where)
        clients[0].result()
        for number in range(1, CLIENTS):
            is_upgraded = number not in upgrades or upgrades[number][0] <= now
            if is_upgraded and (number not in slow or number not in present or now == ROUNDS - 1):
                clients[number].read_until(f"end of {now}")
    return [client.packets for client in clients]


def play_sizes(site: Site, server: str, default_clients: DefaultClients, thresholds: list[dict]) -> list[list[Packet]]:
    """Like `play`, with text and binary data on both sides of each threshold, between small messages."""
    clients = [RawClient(site, server), ForwardedDefaultClient(site, server, default_clients, **UNCOMPRESSED)]
    for threshold in thresholds:
        steps = [step for form, size in sizes_around(threshold) for step in [emit("small"), emit("sized", None, form, size)]]
        clients[0].call("play", [], [*steps, emit("end")])
        clients[1].read_until("end")
    return [client.packets for client in clients]


def _steps(rng: random.Random, label: str, present: list[int]) -> list[list]:
    client = rng.choice(present)
    to = rng.choice([None, None, rng.choice(ROOMS), rng.sample(ROOMS, 2), client])
    form = rng.choice(["text", "words", "binary"])
    pause = [["pause"]] * rng.randint(1, 6)
    choices = [
        pause,
        [[rng.choice(["join", "leave"]), client, rng.choice(ROOMS)]],
        # Engine.IO's writer takes this packet, and writes it some turns later.
        [["raw", client, f"raw {label}"], *pause[: rng.randrange(4)], emit(label)],
        [emit(label, to, form, rng.randint(100, 130), asks=rng.random() < 0.3)],
        [emit(label, to, *rng.choice(sizes_around(rng.choice(SMALL_THRESHOLDS))))],
        [emit(f"{label}.{it}", to, form, rng.randrange(300), (rng.choice(present),)) for it in range(rng.randint(2, 14))],
    ]
    return rng.choice(choices)


def _around_the_limit(rng: random.Random, label: str, count: int) -> list[list]:
    """Messages that fill a batch, or just exceed it, between two small ones."""
    form = rng.choice(["text", "binary"])
    sizes = [0, *(BATCH_BYTES // count - rng.randrange(60) for _ in range(count)), 0]
    return [emit(f"{label}.{it}", None, form, size) for it, size in enumerate(sizes)]
