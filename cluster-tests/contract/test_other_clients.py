"""Servers of all three languages, as clients other than JavaScript's see them.

`JavaLike` has the two habits of the official Java client: it ignores a WebSocket close frame, and its polls have no parameter `t`.
"""

import contextlib
import http.client
import json
import re
import signal

import pytest
import websocket
from harness import DEADLINE_SECONDS, PythonClient, at_end, until
from languages import AUTH, PAIRS, metric, needs_rust, start_servers
from web_servers import SETUPS, UNPINNED, complaints, launch, slow

NO_PACKET = "the server is closing"


class JavaLike:
    def __init__(self, address, auth=AUTH):
        self.path = "/socket.io/?EIO=4&transport=polling"
        self.packets = []
        self.path += "&sid=" + json.loads(self.fetch(address)[1][1:])["sid"]
        self.send(address, "40" + json.dumps(auth))
        until(lambda: self.poll(address) and self.has("40"))

    def request(self, address, body=None):
        connection = http.client.HTTPConnection(address, timeout=DEADLINE_SECONDS)
        at_end(connection.close)
        connection.request("POST" if body else "GET", self.path, body)
        return connection

    def fetch(self, address, body=None):
        with contextlib.closing(self.request(address, body)) as connection:
            response = connection.getresponse()
            return response.status, response.read().decode()

    def send(self, address, packet):
        assert self.fetch(address, packet)[0] == 200

    def poll(self, address):
        """Returns whether the session lasts."""
        status, payload = self.fetch(address)
        self.packets += payload.split("\x1e")
        return status == 200

    def has(self, text):
        return any(text in packet for packet in self.packets)

    def upgrade(self, address):
        url = f"ws://{address}{self.path.replace('polling', 'websocket')}"
        self.websocket = websocket.create_connection(url, DEADLINE_SECONDS, skip_utf8_validation=True)
        at_end(self.websocket.shutdown)
        self.websocket.send("2probe")
        assert self.websocket.recv() == "3probe"
        self.websocket.send("5")

    def read(self):
        """Returns whether the connection lasts, as far as this client can tell."""
        try:
            frame = self.websocket.recv_frame()
        except (websocket.WebSocketConnectionClosedException, ConnectionError):
            return False
        assert frame.opcode != websocket.ABNF.OPCODE_CLOSE, "the Java client would wait for its ping timeout"
        if frame.opcode == websocket.ABNF.OPCODE_PING:
            self.websocket.pong(frame.data)
        elif frame.data == b"2":
            self.websocket.send("3")
        self.packets.append(frame.data.decode(errors="replace") if isinstance(frame.data, bytes) else frame.data)
        return self.packets[-1] != NO_PACKET

    def read_until(self, text):
        while not self.has(text):
            assert self.read()

    def read_to_the_end(self):
        while self.read():
            pass
        self.websocket.shutdown()


@needs_rust
@pytest.mark.parametrize(("owner", "forwarder"), PAIRS)
def test_a_poll_that_is_lost_in_a_forwarding_server_ends_the_session(owner, forwarder):
    owner, forwarder = start_servers(owner, forwarder)
    author = JavaLike(owner.address)
    witness = JavaLike(owner.address)
    client = JavaLike(owner.address)
    # A Rust server confirms the connection before its handler joins the room.
    for member in (witness, client):
        while not member.has("joined"):
            assert member.poll(owner.address)
    for number, via in enumerate([forwarder, forwarder, owner, forwarder, owner] * 2):
        author.send(owner.address, f'42["say","chat","text {number}"]')
        while not client.has(f"text {number}"):
            assert client.poll(via.address), "a response that was passed on does not end the session"

    before = metric(forwarder, "detours_total")
    client.request(forwarder.address)
    until(lambda: metric(forwarder, "detours_total") != before)
    forwarder.signal(signal.SIGSTOP)
    author.send(owner.address, '42["say","chat","held"]')
    until(lambda: witness.poll(owner.address) and witness.has("held"))
    forwarder.kill()
    # A proxy repeats the poll. If the first one has not reached the owner, nothing was lost.
    assert not client.poll(owner.address) or client.has("held")


@needs_rust
@pytest.mark.parametrize(("owner", "forwarder"), PAIRS)
@pytest.mark.parametrize("ending", ["owner", "forwarder"])
def test_clients_notice_a_shutdown_at_once(owner, forwarder, ending):
    owner, forwarder = start_servers(owner, forwarder)
    ending = owner if ending == "owner" else forwarder
    clients = [JavaLike(ending.address), JavaLike(owner.address)]
    for client, via in zip(clients, [ending, forwarder], strict=True):
        client.upgrade(via.address)
        client.read_until("joined")
    python = PythonClient(f"http://{ending.address}", transports=["polling"], auth=AUTH)
    ending.signal()
    for client in clients:
        client.read_to_the_end()
        assert not client.has(NO_PACKET)
    # It reconnects only after this reason.
    assert until(lambda: python.disconnects) == ["transport error"]


@needs_rust
@pytest.mark.parametrize("name", ["Rust", "Node.js", "asyncio"])
def test_the_handshake_field_may_be_json_in_a_string(name):
    [server] = start_servers(name)

    def join(field):
        client = JavaLike(server.address, {**AUTH, "roomcast": json.dumps({"v": 2, **field})})
        until(lambda: client.poll(server.address) and client.has('["chat",null]') and client.has("[null,null]"), lambda: client.packets)
        return client

    first = join({})
    controls = [json.loads(packet[2:])[1] for packet in first.packets if packet.startswith('42["~rc",{')]
    tickets = dict(pair for control in controls for pair in control.get("tickets", []) + control.get("renewed", []))
    JavaLike(server.address).send(server.address, '42["say","chat","missed"]')
    until(lambda: first.poll(server.address) and first.has("missed"))
    second = join({"tickets": list(tickets.items()), "groups": [{"rooms": 2}]})
    assert any(re.fullmatch(r'42\["~rc","[\w-]{8}\.\d+","other","missed"\]', packet) for packet in second.packets), second.packets


QUICK = ["uvicorn", "aiohttp", "threads", "gevent"]
# These do not expose the TCP connection of a WebSocket.
HIDING = ["hypercorn", "granian", "daphne"]
# Its threads have no WebSockets.
OTHERS = [name for name in [*SETUPS, *UNPINNED] if name not in [*QUICK, "uwsgi"] and "preload" not in name]


@pytest.mark.parametrize("name", [*QUICK, *slow(*OTHERS)])
def test_each_web_server_ends_a_websocket_after_its_messages(name):
    server = launch(name, workers=1)
    address = f"127.0.0.1:{server.port}"
    client = JavaLike(address, {})
    client.upgrade(address)
    client.websocket.send('42["say","upgraded"]')
    client.read_until("upgraded")
    for _ in range(4):
        server.get("/app/fill/1000000")
    server.get("/app/say/last")
    server.signal()
    client.read_to_the_end()
    assert [len(packet) > 10**6 for packet in client.packets].count(True) == 4
    assert client.has("last")
    assert client.has(NO_PACKET) == (name in HIDING)
    server.wait()
    assert complaints(server) == []
