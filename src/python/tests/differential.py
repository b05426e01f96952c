"""Generates cases from a seed, and plays them against servers of `apps/differential_app.py`."""

import json
import random
import select
import socket
import time
import urllib.request

import websocket
from default_clients import ASK_ROUTE, UNCOMPRESSED, assert_route
from harness import DEADLINE_SECONDS
from sizes import SMALL_THRESHOLDS, THRESHOLDS, UPLOAD_BYTES, sizes_around
from socketio.packet import ACK, BINARY_ACK, BINARY_EVENT, CONNECT, CONNECT_ERROR, EVENT, Packet

NAMESPACES = ["/", "/other"]
# For each client: which of two servers has its session, and which one has its connection.
ROUTES = [(0, 0), (1, 1), (0, 1), (1, 0), (1, 0)]
# This one is the official JavaScript client.
DEFAULT_CLIENT = 4
STEPS = 16
# The first steps only join.
JOINS = 6
# Twice the time by which a broadcast of another server may precede the join of a client that gets it.
JOIN_PAUSE_SECONDS = 0.1
# Each list has equal values.
NUMBERS = [["1", "1.0", "True", "decimal.Decimal(1)"], ["2", "fractions.Fraction(4, 2)"], ["3"]]
OTHER_ROOMS = [["'red'"], ["'zimmer ü'"], ["UUID(int=7)"], ["2.5"], [str(2**70)]]
NUMERIC_TEXTS = [["'1'"], ["'2'"]]
COLLECTIONS = ["[{}]", "({},)", "Query({})"]
SCALARS = [None, True, 0, -1.5, 2**53 + 1, 2**100, 1e300, "", 'ü "\\\u2028 \U0001f600', "x" * 3000, b"", b"\x00\xff"]
ERRORS = [
    "sio.emit('e', object(), namespace=namespace)",
    "sio.emit('e', to=[[1]], namespace=namespace)",
    "sio.enter_room(sid, ['red'], namespace)",
    "sio.close_room(sid, namespace)",
    "sio.call('e', namespace=namespace)",
]


class Case:
    """`steps` has the client, the namespace and the expression of each step. `<N>` stands for the id of client N."""

    def __init__(self, seed):
        self.client_options = {}
        self._random = random.Random(seed)
        self._present = {namespace: list(range(len(ROUTES))) for namespace in NAMESPACES}
        self.steps = []
        for number in range(STEPS):
            namespace = self._random.choices(NAMESPACES, [3, 1])[0]
            author = self._random.choice(self._present[namespace])
            self.steps.append((author, namespace, self._expression(number, author, self._present[namespace])))
        self.steps += [(client, path, "describe(sid, namespace)") for path, clients in self._present.items() for client in clients]

    def _expression(self, number, author, present):
        choose = self._random.choice
        client = choose(present)
        kinds = ["enter"] if number < JOINS else ["enter", "leave", "close", "disconnect", "error", "call", *["emit", "callback"] * 3]
        kind = choose(kinds)
        if kind in ("enter", "leave"):
            return f"sio.{kind}_room('<{client}>', {self._room(NUMBERS * 2 + OTHER_ROOMS + NUMERIC_TEXTS)}, namespace)"
        if kind == "close":
            return f"sio.close_room({self._room(NUMBERS + OTHER_ROOMS + NUMERIC_TEXTS)}, namespace)"
        if kind == "error":
            return choose(ERRORS)
        if kind == "disconnect" and client != author:
            present.remove(client)
            return f"sio.disconnect('<{client}>', namespace)"
        if kind == "call" and client != author:
            return f"sio.call('e', {self._arguments()}, to='<{client}>', namespace=namespace)"
        skipped = choose(["None", "None", f"'<{client}>'", f"['<{client}>', sid]"])
        callback = f", callback=lambda *args: answers[sid, {number}].append(repr(args))" if kind == "callback" else ""
        return f"sio.emit('e', {self._arguments()}, to={self._target(client)}, skip_sid={skipped}, namespace=namespace{callback})"

    def _room(self, rooms):
        return self._random.choice(self._random.choice(rooms))

    def _target(self, client):
        choose = self._random.choice
        # A list does not tell 1 from "1" if it has both kinds: see `roomcast.Rooms`.
        rooms = choose([NUMBERS, NUMBERS, NUMERIC_TEXTS]) * 2 + OTHER_ROOMS + [[f"'<{client}>'"]]
        several = choose(COLLECTIONS).format(", ".join(self._room(rooms) for _ in range(choose([1, 2, 3]))))
        return choose(["None", f"'<{client}>'", self._room(rooms), self._room(rooms), several, several, f"range({choose([2, 3, 4])})"])

    def _arguments(self):
        if self._random.randrange(6) == 0:
            return f"payload{self._random.choice(sizes_around(self._random.choice(SMALL_THRESHOLDS)))}"
        count = self._random.choice([0, 1, 1, 1, 2, 3])
        return repr(self._value(3) if count == 1 else tuple(self._value(2) for _ in range(count)))

    def _value(self, depth):
        kind = self._random.choice(["scalar", "scalar", "list", "dict"] if depth else ["scalar"])
        if kind == "scalar":
            return self._random.choice(SCALARS)
        items = [self._value(depth - 1) for _ in range(self._random.randrange(3))]
        return items if kind == "list" else {f"key {index}": item for index, item in enumerate(items)}


class SizesCase:
    """Text and binary data on both sides of each size threshold. Acknowledgements carry them back, as far as a client may send them."""

    def __init__(self):
        self.client_options = UNCOMPRESSED
        self.steps = []
        for threshold in THRESHOLDS:
            to = None if threshold in SMALL_THRESHOLDS else ["<1>", f"<{DEFAULT_CLIENT}>"]
            for form, size in sizes_around(threshold):
                arguments = f"'sized', payload({form!r}, {size}), to={to}"
                self.steps.append((0, "/", f"sio.emit({arguments})"))
                if size < UPLOAD_BYTES:
                    callback = f"lambda value: answers[sid, {len(self.steps)}].append(digest(value))"
                    self.steps.append((0, "/", f"sio.emit({arguments}, callback={callback})"))


class Client:
    """Upgrades to a WebSocket, records all packets, and acknowledges events with their arguments."""

    def __init__(self, name, owner, via, default_clients=None, **options):
        self.received = []
        self.sids = {}
        self.result = None
        self.done = self.acknowledged = 0
        headers = {"X-Tenant": name}
        if default_clients:
            target = default_clients.target(f"{owner.url}/socket.io/", f"{via.url}/socket.io/", extraHeaders=headers, **options)
            self._open(default_clients.port, target, {})
            assert self.socket.recv() == "0"
        else:
            self._upgrade(owner, via, headers)
        for namespace, is_refused in [("/other", True), *((path, False) for path in [*NAMESPACES, "/control"])]:
            self.send(Packet(CONNECT, {"refuse": is_refused, "name": name}, namespace))
            while self.read() not in (CONNECT, CONNECT_ERROR):
                pass
        if default_clients:
            self.socket.send(ASK_ROUTE)
            assert_route(self.socket.recv(), f"{via.url}/socket.io/")

    def fileno(self):
        return self.socket.fileno()

    def send(self, packet):
        encoded = packet.encode()
        for part in encoded if isinstance(encoded, list) else [encoded]:
            self.socket.send("4" + part) if isinstance(part, str) else self.socket.send_binary(part)

    def read(self):
        # After uvicorn's keep-alive ping, `recv` would wait for a message that may never come.
        opcode, data = self.socket.recv_data(control_frame=True)
        if opcode == websocket.ABNF.OPCODE_PING:
            return None
        if opcode == websocket.ABNF.OPCODE_CLOSE:
            raise ConnectionError("the server has closed the WebSocket")
        text = data.decode()
        if text == "6":
            return None
        packet = Packet(encoded_packet=text[1:])
        for _ in range(packet.attachment_count):
            packet.add_attachment(self.socket.recv())
        kind = {BINARY_EVENT: EVENT, BINARY_ACK: ACK}.get(packet.packet_type, packet.packet_type)
        namespace = packet.namespace or "/"
        if kind == CONNECT:
            self.sids[namespace] = packet.data["sid"]
        elif kind == ACK:
            self.result = packet.data[0]
        elif namespace == "/control":
            self.done += 1
        else:
            data = packet.data
            if kind == EVENT and data[0] == "sized":
                # A failure would otherwise print megabytes.
                data = [(type(value), len(value), hash(value)) for value in data[1:]]
            self.received.append((kind, namespace, repr(data), packet.id is not None))
            if kind == EVENT and packet.id is not None:
                self.acknowledged += 1
                self.send(Packet(ACK, packet.data[1:], namespace, packet.id))
        return kind

    def _upgrade(self, owner, via, headers):
        handshake = urllib.request.Request(f"{owner.url}/socket.io/?EIO=4&transport=polling", headers=headers)
        with urllib.request.urlopen(handshake, timeout=DEADLINE_SECONDS) as response:
            session = json.loads(response.read()[1:])["sid"]
        self._open(via.port, f"/socket.io/?EIO=4&transport=websocket&sid={session}", headers)
        self.socket.send("2probe")
        assert self.socket.recv() == "3probe"
        self.socket.send("5")

    def _open(self, port, target, headers):
        # The library's validation is a loop in Python, and decoding finds the same errors.
        options = {"header": headers, "suppress_origin": True, "skip_utf8_validation": True}
        self.socket = websocket.create_connection(f"ws://127.0.0.1:{port}{target}", DEADLINE_SECONDS, **options)
        self.socket.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def play(case, servers, default_clients):
    """Returns each step's expression and result, and what each client has received."""
    pause = JOIN_PAUSE_SECONDS if servers[0] is not servers[1] else 0
    time.sleep(pause)
    clients = [
        Client(
            f"client {number}", servers[owner], servers[via], default_clients if number == DEFAULT_CLIENT else None, **case.client_options
        )
        for number, (owner, via) in enumerate(ROUTES)
    ]

    def pump(is_over):
        while not is_over():
            readable = select.select(clients, [], [], DEADLINE_SECONDS)[0]
            assert readable, (transcript[-1:], [client.received for client in clients])
            for client in readable:
                client.read()

    def evaluate(author, namespace, expression):
        for number, client in enumerate(clients):
            expression = expression.replace(f"<{number}>", client.sids[namespace])
        count = author.done + 1
        author.result = None
        author.send(Packet(EVENT, ["evaluate", expression], namespace, 1))
        pump(lambda: author.result is not None and all(client.done >= count for client in clients))
        return author.result

    transcript = [[[client.received.copy() for client in clients]]]
    for client in clients:
        client.received.clear()
    try:
        for number, (author, namespace, expression) in enumerate(case.steps):
            if expression.startswith("sio.enter_room") and number >= JOINS:
                time.sleep(pause)
            before = sum(client.acknowledged for client in clients)
            transcript.append([author, namespace, expression])
            transcript[-1].append(evaluate(clients[author], namespace, expression))
            if expression.startswith("sio.disconnect"):
                # A remote disconnect handler runs in a task of its own.
                gone = clients[int(expression.partition("<")[2][0])]
                pump(lambda gone=gone: gone.received)
            if "callback=" in expression:
                count = sum(client.acknowledged for client in clients) - before
                deadline = time.monotonic() + DEADLINE_SECONDS
                while int(evaluate(clients[author], namespace, f"len(answers[sid, {number}])")) < count:
                    assert time.monotonic() < deadline, transcript[-1]
                transcript[-1].append(evaluate(clients[author], namespace, f"sorted(answers[sid, {number}])"))
            transcript[-1].append([client.received.copy() for client in clients])
            for client in clients:
                client.received.clear()
    finally:
        for client in clients:
            client.socket.close()
    return transcript
