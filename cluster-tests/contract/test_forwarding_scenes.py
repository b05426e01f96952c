"""Servers of each language behind a load balancer without sticky sessions, which sends each request to the next server."""

import contextlib
import http.client
import json
import signal
import sys
import urllib.parse

import pytest
import websocket
from harness import DEADLINE_SECONDS, free_port, scope, until
from languages import PYTHON_MODES, metric, metrics, needs_rust
from stage import LANGUAGES, ONLY_RUST_QUICK, SETUPS, Cluster

pytestmark = needs_rust
TRANSPORTS = [["polling"], ["polling", "websocket"], ["websocket"]]
# It differs from the servers' address if the system has several loopback addresses.
SOURCE = "127.0.0.9" if sys.platform == "linux" else "127.0.0.1"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "A" * 22 + "=="}


@pytest.fixture(scope="module", params=SETUPS)
def cluster(request):
    language, parser = request.param
    with scope():
        yield Cluster(*[language] * 3, PARSER=parser)


def connect(cluster, url, **options):
    """Returns clients with each choice of transports, after their upgrades."""
    each = [{"transports": transports} for transports in TRANSPORTS for _ in range(4)]
    clients = cluster.clients(url, len(each), each=each, auth={"join": ["lobby"]}, **options)
    until(lambda: all(it.transport == own["transports"][-1] for it, own in zip(clients, each, strict=True)), lambda: clients)
    # The server has then read the upgrade packet.
    assert [client.call("echo", b"here") for client in clients] == [b"here"] * len(clients)
    return clients


def sessions(server):
    """Without the control client."""
    return metric(server, "clients") - 1


def detours(server):
    return [metric(server, name) for name in ("detours_total", "detours_failed_total")]


def request(server, transport, session=None, body=None, headers=None):
    query = {"EIO": 4, "transport": transport} | ({} if session is None else {"sid": session})
    with contextlib.closing(http.client.HTTPConnection(server.address, timeout=DEADLINE_SECONDS)) as connection:
        connection.request("POST" if body else "GET", f"/socket.io/?{urllib.parse.urlencode(query)}", body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def open_session(server):
    return json.loads(request(server, "polling")[1][1:])["sid"]


def takes_over(server, session):
    """Whether a WebSocket with this id gets a response to its probe."""
    url = f"ws://{server.address}/socket.io/?EIO=4&transport=websocket&sid={session}"
    with (
        contextlib.suppress(websocket.WebSocketException, OSError),
        contextlib.closing(websocket.create_connection(url, DEADLINE_SECONDS)) as ws,
    ):
        ws.send("2probe")
        return ws.recv() == "3probe"
    return False


def assert_unknown(server, session, python_text="Invalid session"):
    status, text = request(server, "polling", session)
    if server.language in PYTHON_MODES:
        assert status == 400 and python_text in text, text
    else:
        error = json.loads(text)
        assert (status, error) == (400, {"code": "1" if server.language == "Rust" else 1, "message": "Session ID unknown"})


def assert_refuses_upgrade(server, session):
    # ASGI has no other status for it.
    assert request(server, "websocket", session, headers=UPGRADE)[0] == (403 if server.language == "asyncio" else 400)


def test_text_and_binary_arrive_with_every_transport_and_without_sticky_sessions(cluster):
    before = [detours(server) for server in cluster.servers]
    clients = connect(cluster, cluster.driver.balance(free_port(), cluster.servers, source=SOURCE))

    def messages(number):
        # One client of each kind sends a large one too.
        sizes = [0] if number % 4 else [0, 70_000]
        return [{"text": f"grün 🚀 {size} of {number}", "data": b'\x00\xff{"' * (size // 4)} for size in sizes]

    for number, client in enumerate(clients):
        for message in messages(number):
            client.emit("say", "lobby", message)
    for number, client in enumerate(clients):
        expected = {it["text"]: it for other in range(len(clients)) if other != number for it in messages(other)}
        until(lambda client=client, expected=expected: len(client.received("said")) >= len(expected), lambda: clients)
        assert len(client.received("said")) == len(expected)
        assert [it["text"] for it in client.received("said") if it != expected.pop(it["text"], None)] == []
    much = b'\x00\xff{"' * (75_000 if cluster.is_msgpack else 750_000)
    assert [client.call("echo", much) == much for client in clients[::4]] == [True] * len(TRANSPORTS)
    assert [client for client in clients if client.disconnects] == []
    for server, (forwarded, failed) in zip(cluster.servers, before, strict=True):
        assert detours(server)[0] > forwarded and detours(server)[1] == failed

    for client in clients:
        client.close()
    until(lambda: not any(map(sessions, cluster.servers)), "the end of the sessions")
    if cluster.language == "Rust":
        # Its layers have seen no server's address, and only the control client's connection is left.
        for server in cluster.servers:
            until(lambda server=server: server.control.call("http")["connections"] == 1, "the end of the connections")
            assert server.control.call("http")["peers"] == [SOURCE]


def test_no_id_that_another_client_can_learn_opens_a_session(cluster):
    owner, forwarder, _ = cluster.servers
    listener = cluster.client(forwarder, auth={"join": ["public"]})
    clients = [cluster.client(owner, transports=transports) for transports in TRANSPORTS]
    # The end of a session id names its server, and is the same for any client of that server.
    own = open_session(owner)
    for client in clients:
        for session in [client.sid, client.sid + own[-16:]]:
            for server in [owner, forwarder]:
                assert request(server, "polling", session, b'42["say","public","forged"]')[0] == 400
                assert request(server, "polling", session)[0] == 400
                assert not takes_over(server, session)
        client.emit("say", "public", "own")
    until(lambda: len(listener.received("said")) >= len(clients), lambda: listener.events)
    assert listener.received("said") == ["own"] * len(clients) and not any(client.disconnects for client in clients)
    assert takes_over(forwarder, own), "the same steps work with a session id"


@pytest.mark.parametrize("is_forwarded", [False, True], ids=["direct", "forwarded"])
def test_a_client_stays_on_long_polling_if_a_proxy_cuts_its_websocket(cluster, is_forwarded):
    owner, forwarder, _ = cluster.servers
    route = {"owner": owner.address, "forwarder": is_forwarded and forwarder.address, "fallback": owner.address}
    route["fault"] = "cut before the answer to the probe"
    client = cluster.client(owner, transports=["polling", "websocket"], route=route)
    until(lambda: client.received("upgrade error"), "the end of the upgrade")
    assert [client.call("echo", b"here") for _ in range(3)] == [b"here"] * 3
    assert (client.transport, client.disconnects) == ("polling", [])


@pytest.mark.parametrize("language", LANGUAGES)
def test_invalid_session_ids_are_rejected_without_asking_another_server(language):
    cluster = Cluster(language, language)
    other, owner = cluster.servers
    session = open_session(owner)
    # The engine appends 16 characters to the id of the language's Engine.IO.
    assert len(session) == (32 if language == "Rust" else 36)
    forged, truncated = session[:-8] + "A" * 8, session[:-16]
    # Repetition must not make a server ask either.
    for wrong in [*[forged] * 100, truncated, "nonsense", "ü %"]:
        assert_unknown(other, wrong)
        # This one is a well-formed id of engineioxide, which accepts a WebSocket before it looks for the session.
        if (language, wrong) != ("Rust", truncated):
            assert_refuses_upgrade(other, wrong)
    if language == "Rust":
        for wrong in [forged, "nonsense", ""]:
            status, text = request(other, "websocket", wrong)
            assert status == 400 and "Session ID unknown" in text
    assert detours(other) == [0, 0]

    # The session has ended, but its server is still running.
    assert request(owner, "polling", session, b"1")[0] == 200
    until(lambda: request(owner, "polling", session, b"3")[0] == 400, "the end of the session")
    assert request(other, "polling", session)[0] == 400
    # engineioxide would accept it, as above.
    upgrades = 0 if language == "Rust" else 1
    if upgrades:
        assert_refuses_upgrade(other, session)
    assert detours(other) == [1 + upgrades, 0]

    cluster.shut_down(owner)
    until(lambda: 'state="up"} 1' not in metrics(other), "the end of the link")
    assert_unknown(other, session, python_text="Connect again")
    assert detours(other)[1] == 1


@pytest.mark.parametrize("language", ONLY_RUST_QUICK)
def test_clients_of_a_killed_or_closing_server_connect_to_others(language):
    cluster = Cluster(*[language] * 3)
    staying, closing, killed = cluster.servers
    port = free_port()
    clients = connect(cluster, cluster.driver.balance(port, cluster.servers), reconnection=True, reconnectionDelay=20)
    until(lambda: [sessions(server) for server in cluster.servers] == [4, 4, 4], "an even spread")

    def have_reconnected(count, *servers):
        # Clients whose WebSocket was forwarded by that server reconnect too.
        return sum(it.connects > 1 for it in clients) >= count and sum(map(sessions, servers)) == len(clients)

    def all_respond():
        # The call fails if its client notices only now that it has to reconnect.
        with contextlib.suppress(AssertionError):
            return all(client.call("echo", b"here") == b"here" for client in clients)

    cluster.driver.balance(port, [staying, closing])
    killed.process.kill()
    until(lambda: have_reconnected(4, staying, closing) and all_respond(), lambda: clients)
    cluster.driver.balance(port, [staying])
    # uvicorn raises the signal again after its shutdown.
    assert cluster.shut_down(closing) == [-signal.SIGTERM if language == "asyncio" else 0]
    until(lambda: have_reconnected(8, staying) and all_respond(), lambda: clients)
    clients[0].emit("say", "lobby", "still here")
    until(lambda: all(client.received("said") == ["still here"] for client in clients[1:]), lambda: clients)
