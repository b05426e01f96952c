"""A client that has gone, or was disconnected, is in no room, count or presence list, and gets no further broadcast."""

import http.client
import itertools
import json
import socket
import ssl
import time
import urllib.request
from pathlib import Path

import pytest
import websocket
from features import Cluster
from harness import DEADLINE_SECONDS, REPOSITORY, Process, at_end, cluster_name, until
from isolation import IS_SLOW
from web_servers import Link, complaints, launch, make_certificate, start

MODES = ["asgi", "threading", "gevent"]
SERVERS = [0, 1, pytest.param(2, marks=pytest.mark.slow)]
# More than the system buffers for a connection.
BACKLOG = [6, 1 << 20]
LARGE_BYTES = 8 << 20
SHORT_PINGS = {"PINGS": json.dumps({"ping_interval": 6, "ping_timeout": 2}), "ROOMCAST_CLIENT_MEMORY_BYTES": "1GiB"}
# Only servers in other languages can close the transport.
CLOSE = """
const emitter = new (require(process.argv[1]).Emitter)();
emitter.flush().then(() => emitter.in(process.argv[2]).disconnectSockets(true)).then(() => emitter.close());
"""


@pytest.fixture(scope="module")
def cluster():
    # Only a slow test waits for the ping timeout.
    return Cluster(*MODES[: 3 if IS_SLOW else 2], PING_TIMEOUT=20 if IS_SLOW else 120, ROOMCAST_CLIENT_MEMORY_BYTES="1GiB")


class WebSocketClient:
    """Reads only on request."""

    def __init__(self, server, auth):
        self._socket = websocket.create_connection(
            f"ws://127.0.0.1:{server.port}/socket.io/?EIO=4&transport=websocket", DEADLINE_SECONDS, skip_utf8_validation=True
        )
        at_end(self._socket.shutdown)
        self.read()
        self.send("40" + json.dumps(auth))

    def send(self, packet):
        self._socket.send(packet)

    def read(self):
        packet = self._socket.recv()
        assert packet, "the WebSocket has closed"
        return [packet]

    def stall(self):
        """Returns the port of the connection that is stuck."""
        return self._socket.sock.getsockname()[1]


class PollingClient:
    def __init__(self, server, auth):
        self._server = server
        self._path = "/socket.io/?EIO=4&transport=polling"
        self._response = None
        self._path += "&sid=" + json.loads(self.read()[0][1:])["sid"]
        self.send("40" + json.dumps(auth))

    def send(self, packet):
        urllib.request.urlopen(self._server.url + self._path, packet.encode(), DEADLINE_SECONDS).close()

    def read(self):
        response, self._response = self._response, None
        return (response.read().decode() if response else self._server.get(self._path)).split("\x1e")

    def stall(self):
        connection = http.client.HTTPConnection("127.0.0.1", self._server.port, timeout=DEADLINE_SECONDS)
        at_end(connection.close)
        connection.request("GET", self._path)
        port = connection.sock.getsockname()[1]
        self._response = connection.getresponse()
        return port


TRANSPORTS = {"websocket": WebSocketClient, "polling": PollingClient}


def read_until(client, *starts):
    packets = []
    while not any(packet.startswith(starts) for packet in packets):
        packets += client.read()
    return packets


def sid_of(client):
    return next(json.loads(packet[2:])["sid"] for packet in read_until(client, "40") if packet.startswith("40"))


def assert_nowhere(cluster, server, sid, room):
    until(lambda: server.do("show", f"sio.rooms({sid!r})") == "[]", "the end of its rooms")
    assert room not in server.do("show", "list(manager.rooms.get('/', ()))")
    assert [other.do("count", room) for other in cluster.servers] == [0] * len(cluster.servers)


def kick(cluster, server, transport, way):
    """Disconnects a client that has stopped reading. Its disconnect handler says a last word to its room."""
    room = f"{server.id} {transport} {way} {time.monotonic()}"
    client = TRANSPORTS[transport](server, {"join": [room], "farewell": room})
    sid = sid_of(client)
    server.do("flood", room, *BACKLOG)
    client.port = client.stall()
    if way == "closing":
        assert Process("node", "-e", CLOSE, REPOSITORY / "src/nodejs/dist/index.js", room, env=cluster.env).wait() == 0
    else:
        sender = server if way == "local" else next(other for other in cluster.servers if other is not server)
        sender.do("show", f"sio.disconnect({sid!r})")
        sender.do("say", room, ["after"])
        assert sender.do("count", room) == 0
    assert_nowhere(cluster, server, sid, room)
    server.do("say", None, ["after"])
    return client


@pytest.mark.parametrize("way", ["local", "remote"])
@pytest.mark.parametrize("transport", ["websocket", pytest.param("polling", marks=pytest.mark.slow)])
@pytest.mark.parametrize("number", SERVERS)
def test_a_disconnected_client_gets_no_further_broadcast(cluster, number, transport, way):
    client = kick(cluster, cluster.servers[number], transport, way)
    # The answer to this follows all that was queued.
    client.send("40/plain,")
    packets = [packet[:9] for packet in read_until(client, "40/plain") if packet.startswith("4")]
    assert packets == ['42["large'] * BACKLOG[0] + ["41", "40/plain,"]


def is_open(server, port):
    """Whether a process holds the server's side of a connection."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any(row[1].endswith(f":{server.port:04X}") and row[2].endswith(f":{port:04X}") and row[9] != "0" for row in rows)


@pytest.mark.slow
def test_the_connection_of_a_disconnected_client_ends_although_it_does_not_read(cluster):
    began = {}
    for server, transport, way in itertools.product(cluster.servers, TRANSPORTS, ["local", "remote", "closing"]):
        port = kick(cluster, server, transport, way).port
        began[server, f"{transport} {way}", port] = time.monotonic()

    def have_ended():
        for server, way, port in list(began):
            if not is_open(server, port):
                print(server.id, way, f"{time.monotonic() - began.pop((server, way, port)):.0f} s")
        time.sleep(0.5)
        return not began

    until(have_ended, lambda: [(server.id, way) for server, way, _ in began], timeout=150)


def narrow_link(server):
    """The system buffers little for this connection."""
    link = Link("127.0.0.1", server.port, DEADLINE_SECONDS)
    at_end(link.close)
    link.connect()
    link.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
    return link


def kick_during_poll(owner, via):
    """Returns a client's connection, its port, the path of its polls, and a large response that it has not read."""
    path = "/socket.io/?EIO=4&transport=polling"
    path += "&sid=" + json.loads(owner.get(path)[1:])["sid"]
    urllib.request.urlopen(owner.url + path, b"40", DEADLINE_SECONDS).close()
    sid = json.loads(owner.get(path)[2:])["sid"]
    owner.get(f"/app/fill/{LARGE_BYTES}")
    link = narrow_link(via)
    port = link.sock.getsockname()[1]
    link.request("GET", path)
    response = link.getresponse()
    assert response.status == 200
    owner.get(f"/app/kick/{sid}")
    return link, port, path, response


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["uvicorn", "fastapi-traced", "threads", "gevent", "aiohttp", "sanic", "tornado", "werkzeug", "gevent-run", "eventlet-run"]
)
def test_only_an_unread_poll_loses_its_connection(name):
    # With its default, uvicorn has begun to close the connection, and waits for the client.
    args = ["--timeout-keep-alive", "5"] if name == "fastapi-traced" else []
    shared = cluster_name(f"unread-{name}")
    owner, other = servers = [start(name, *args, workers=1, env=SHORT_PINGS, cluster=shared) for _ in range(2)]
    for server in servers:
        server.get("/app/start/-")
    until(lambda: all(len(json.loads(server.get("/app/state/-"))["members"]) == 2 for server in servers))

    # As behind a proxy, these connections carry another slow response when the time of their polls is up.
    downloads = []
    for via in servers:
        link, _, path, response = kick_during_poll(owner, via)
        assert len(response.read()) > LARGE_BYTES
        assert "41" in link.fetch("GET", path).text.split("\x1e")
        link.request("GET", f"/app/download/{LARGE_BYTES}")
        downloads.append(link.getresponse())

    unread = [(via, *kick_during_poll(owner, via)) for via in servers]
    assert all(is_open(via, port) for via, _, port, *_ in unread)
    for via, _, port, _, response in unread:
        until(lambda via=via, port=port: not is_open(via, port), "the end of the forwarded poll" if via is other else "its end", timeout=60)
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()
    assert [len(download.read()) for download in downloads] == [LARGE_BYTES] * 2
    assert complaints(owner) + complaints(other) == []


@pytest.mark.slow
@pytest.mark.parametrize(("loop", "parser"), [("asyncio", "h11"), ("uvloop", "httptools")])
def test_an_unread_poll_loses_its_connection_with_tls(loop, parser, tmp_path):
    key, certificate = make_certificate(tmp_path)
    args = ["--loop", loop, "--http", parser, "--ssl-keyfile", key, "--ssl-certfile", certificate]
    server = launch("uvicorn", *args, workers=1, env=SHORT_PINGS)
    context = ssl.create_default_context(cafile=certificate)
    reader, stalled = narrow_link(server), narrow_link(server)
    port = stalled.sock.getsockname()[1]
    for link in [reader, stalled]:
        link.sock = context.wrap_socket(link.sock, server_hostname="127.0.0.1")
        path = "/socket.io/?EIO=4&transport=polling"
        path += "&sid=" + json.loads(link.fetch("GET", path).text[1:])["sid"]
        link.fetch("POST", path, b"40")
        sid = json.loads(link.fetch("GET", path).text[2:])["sid"]
        link.ask("fill", LARGE_BYTES)
        link.ask("kick", sid)
        link.request("GET", path)
        response = link.getresponse()
        assert response.status == 200
        if link is reader:
            assert len(response.read()) > LARGE_BYTES
    assert is_open(server, port)
    until(lambda: not is_open(server, port), "the end of the connection", timeout=60)
    assert reader.fetch("GET", "/app/state/-").status == 200
    assert complaints(server) == []


@pytest.mark.parametrize("end", ["leaves", "is disconnected", "is refused", "leaves to a failing handler", "is sent to a failing handler"])
@pytest.mark.parametrize("number", SERVERS)
def test_late_joins_leave_no_ghost(cluster, number, end):
    """The client's session stays open, and connects to another namespace at the end."""
    server, watcher = cluster.servers[number], cluster.servers[number - 1]
    room = f"{server.id} {end}"
    watcher.do("watch", room, None)
    auth = {"join": [room], "rejoin": room, "roomcast": {"v": 2}, "refuse": end == "is refused"}
    client = WebSocketClient(server, auth | ({"fail": "disconnect"} if "failing" in end else {}))
    if end == "is refused":
        read_until(client, "44")
        sid = server.do("get", "connecting")[-1]
    else:
        sid = sid_of(client)
        until(lambda: watcher.do("watched")[1] == 1)
        if end.startswith("leaves"):
            client.send("41")
        else:
            server.do("show", f"sio.disconnect({sid!r})")
    assert_nowhere(cluster, server, sid, room)
    for joiner in [watcher, server]:
        assert joiner.do("show", f"sio.enter_room({sid!r}, {room!r})") == "None"
        assert joiner.do("rejoin", sid, room) == {"reason": "pending"}
        joiner.do("flush")
    assert_nowhere(cluster, server, sid, room)
    until(lambda: watcher.do("watched") == [{}, 0], lambda: watcher.do("watched"))
    watcher.do("unwatch")
    client.send("40/plain,")
    read_until(client, "40/plain")
