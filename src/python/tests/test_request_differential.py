"""Middleware and handlers read the same of a request, whether it is direct, passed or forwarded."""

import base64
import contextlib
import json
import re
import sys
from typing import Any

import pytest
import websocket
from harness import APPS, DEADLINE_SECONDS, WebServer, free_port, serve, until
from roomcast._forwarding.environ import uri_of
from web_servers import GUNICORN, UVICORN, Link, PinnedClient, ask, find_workers, link_to, slow

Headers = dict[str, str]
# By reader and request.
Views = dict[str, dict[str, Any]]

SERVERS = {
    "asgi": ["uvicorn", "requests_seen:app", *UVICORN, "--root-path", "/chat"],
    "threading": ["gunicorn", "requests_seen:app", *GUNICORN, "--threads", "50"],
    "gevent": ["gunicorn", "requests_seen:app", *GUNICORN, "--worker-class", "gevent"],
}
BROWSER = {"Host": "chat.example", "Origin": "http://chat.example", "Cookie": "theme=dark; id=7", "X-User": "Ada"}
PROXY = BROWSER | {
    "Origin": "https://chat.example",
    "X-Forwarded-For": "192.0.2.7",
    "X-Forwarded-Proto": "https",
    "X-Forwarded-Host": "chat.example",
    "X-Forwarded-Prefix": "/chat",
}
SECRET = "5f" * 32
KEY = base64.b64encode(b"sixteen letters.").decode()
POLLING = "/socket.io/?EIO=4&transport=polling"
FORWARDED = "roomcast.forwarded"
# The remaining differences, which only a function in `cors_allowed_origins` can see. A forwarded request has the ASGI scope of its
# handshake, and a forwarded upgrade has the key of the WebSocket between the two servers.
SCOPE = {f"scope.{name}" for name in ["type", "asgi", "scheme", "method", "headers", "query_string", "subprotocols", "extensions"]}
TRUNK = {FORWARDED, "HTTP_SEC_WEBSOCKET_KEY", *SCOPE}

behind_proxy = pytest.mark.parametrize("headers", [BROWSER, PROXY], ids=["plain", "proxy"])


@pytest.fixture(scope="module", params=["asgi", "threading", *slow("gevent")])
def mode(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def servers(mode: str) -> dict[str, WebServer]:
    """By the way of an upgrade that reaches the wrong worker."""
    switches = {"passed": "true", "forwarded": "false"}
    found = {way: serve(*SERVERS[mode], workers=2, env={"MODE": mode, "ROOMCAST_PASS_WEBSOCKETS": it}) for way, it in switches.items()}
    for server in found.values():
        server.pids = sorted(find_workers(server, 2))
    return found


@behind_proxy
@pytest.mark.parametrize("way", ["passed", "forwarded"])
def test_middleware_and_handlers_read_the_same(servers: dict[str, WebServer], way: str, headers: Headers) -> None:
    server = servers[way]
    direct, indirect = [play(server, via, headers) for via in server.pids]
    requests = {f"{reader} {step}" for reader in ["middleware", "origin"] for step in ["post", "poll", "upgrade"]}
    assert set(direct) == set(indirect) == requests | {"handler connect", "handler polling", "handler websocket"}
    assert ("192.0.2.7" in str(direct["handler connect"].get("scope.client", direct["handler connect"]["REMOTE_ADDR"]))) == (
        headers is PROXY
    )
    on_trunk = {"origin post", "origin poll"} | (set() if way == "passed" and sys.platform == "linux" else {"origin upgrade"})
    assert {name for name, view in indirect.items() if FORWARDED in view} == on_trunk
    differences = {
        (name, key): (view.get(key), indirect[name].get(key))
        for name, view in direct.items()
        for key in (view.keys() | indirect[name].keys()) - (TRUNK if name in on_trunk else set())
        if view.get(key, ...) != indirect[name].get(key, ...)
    }
    assert differences == {}
    assert server.tracebacks == []


@behind_proxy
def test_a_request_for_an_ended_session_is_refused_for_the_same_reason(servers: dict[str, WebServer], headers: Headers) -> None:
    server = servers["forwarded"]

    def refusals(via: int) -> list[tuple[int, str, str]]:
        client = PinnedClient(server, server.pids[0], via, "polling", headers)
        client.send("1")
        responses = [client.request("POST", b"3", Origin=it) for it in [headers["Origin"], "https://other.example"]]
        return [(it.status, it.text.replace(client.session, ""), it.getheader("Access-Control-Allow-Origin")) for it in responses]

    direct, forwarded = map(refusals, server.pids)
    assert ["accepted origin" in text for _, text, _ in direct] == [False, True]
    assert forwarded == direct


@pytest.mark.parametrize(("way", "transport"), [("forwarded", "polling"), ("forwarded", "websocket"), ("passed", "websocket")])
def test_no_handler_runs_in_the_context_of_another_client(servers: dict[str, WebServer], mode: str, way: str, transport: str) -> None:
    server = servers[way]
    owner, other = server.pids
    users = [("Ada", owner), (None, other), ("Bob", other), (None, other), ("Cy", other)]
    clients = [(name, PinnedClient(server, owner, via, transport, name and {"X-User": name})) for name, via in users]
    for name, client in clients:
        # Only the first value of a parameter counts.
        client.path += f"&sid={clients[0][1].session}"
        # Unlike a task, the thread or greenlet of an event starts without variables.
        assert client.call("describe")["context"] == (name if mode == "asgi" else None)
    for name, client in reversed(clients):
        client.send("41")
        assert printed_after(server, f"{client.sid} has left as") == str(name)


@pytest.mark.parametrize("mode", ["threading", *slow("gevent")], indirect=True)
@pytest.mark.parametrize("prefix", ["chat", "chat/", "/", "//chat", "https://chat.example/a b?c#d", "*", "café"])
def test_a_client_is_served_behind_any_prefix_of_a_proxy(servers: dict[str, WebServer], prefix: str) -> None:
    for server in servers.values():
        for transport in ["polling", "websocket"]:
            client = PinnedClient(server, *server.pids, transport, {"X-Forwarded-Prefix": prefix})
            assert client.call("describe")["SCRIPT_NAME"] == prefix
            client.close()


@pytest.mark.parametrize("passes", ["false", *slow("true")])
def test_a_client_is_served_with_a_root_path_without_a_slash(passes: str) -> None:
    env = {"MODE": "asgi", "ROOMCAST_PASS_WEBSOCKETS": passes}
    server = serve("uvicorn", "requests_seen:app", *UVICORN, "--root-path", "chat", workers=2, env=env)
    server.pids = sorted(find_workers(server, 2))
    for transport in ["polling", "websocket"]:
        client = PinnedClient(server, *server.pids, transport)
        assert client.call("describe")["PATH_INFO"] == "chat/socket.io/"
        client.close()


@pytest.mark.parametrize(
    ("entries", "path"),
    [
        ({"SCRIPT_NAME": "/chat", "PATH_INFO": "/socket.io/"}, "/chat/socket.io/"),
        ({"SCRIPT_NAME": "chat", "PATH_INFO": "/socket.io/"}, "/chat/socket.io/"),
        ({"SCRIPT_NAME": "/chat/", "PATH_INFO": "/socket.io/"}, "/chat/socket.io/"),
        ({"SCRIPT_NAME": "/chat/", "PATH_INFO": "socket.io/"}, "/chat/socket.io/"),
        ({"SCRIPT_NAME": "/", "PATH_INFO": "/socket.io/"}, "/socket.io/"),
        ({"SCRIPT_NAME": "/socket.io"}, "/socket.io"),
        ({"SCRIPT_NAME": None, "PATH_INFO": ""}, "/"),
        ({"SCRIPT_NAME": "/a b?c#d%", "PATH_INFO": "/"}, "/a%20b%3Fc%23d%25/"),
        ({"SCRIPT_NAME": "/é".encode().decode("latin-1"), "PATH_INFO": "/"}, "/%C3%A9/"),
        ({"SCRIPT_NAME": "/€", "PATH_INFO": "/"}, "/%E2%82%AC/"),
        ({"PATH_INFO": "é/", "wsgi.async": True}, "/%C3%A9/"),
        ({"PATH_INFO": "/\udcff/", "wsgi.async": True}, "/%3F/"),
    ],
)
def test_a_forwarded_request_has_an_absolute_path(entries: dict[str, Any], path: str) -> None:
    assert uri_of({**entries, "QUERY_STRING": "sid=a%20b+c"}) == f"{path}?sid=a%20b+c"


@pytest.mark.parametrize("mode", ["asgi", *slow("gevent")], indirect=True)
def test_an_event_in_one_post_with_the_disconnect_finds_its_session(servers: dict[str, WebServer]) -> None:
    server = servers["forwarded"]
    for via in server.pids:
        client = PinnedClient(server, server.pids[0], via, "polling")
        client.send('42["last"]\x1e41\x1e1')
        assert printed_after(server, f"last event of {client.sid} has a session:") == "True"


@pytest.fixture(scope="module")
def mixed() -> list[WebServer]:
    """A Node.js server and a Python server of one cluster."""
    first = free_port(2)
    shared = {"MODE": "asgi", "ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": f"127.0.0.1:{first}-{first + 1}"}
    envs = [shared | {"ROOMCAST_ID": f"s{port}", "ROOMCAST_LISTEN": f"127.0.0.1:{port}"} for port in [first, first + 1]]
    node = WebServer("node", APPS / "requests_seen.mjs", port=free_port(), env=envs[0])
    python = serve(*SERVERS["asgi"], env=envs[1])
    return [node.wait_until_listening(), python]


def test_a_python_owner_hides_the_state_header_of_a_nodejs_server(mixed: list[WebServer]) -> None:
    node, python = mixed
    assert fetch(node, "POST", open_session(python, node), BROWSER | {"X-Step": "post"}).status == 200
    view = ask(python, python.pid, "seen")["origin post"][0]
    assert view["HTTP_X_USER"] == "Ada"
    assert "HTTP_ROOMCAST_REQUEST" not in view


def test_a_state_header_of_a_client_has_no_effect_on_a_nodejs_owner(mixed: list[WebServer]) -> None:
    node, python = mixed
    state = {"headers": {"x-user": "Bob"}, "values": {"user": "Bob"}, "objects": [], "socket": {"authorized": True}}
    for text in [base64.b64encode(json.dumps(state).encode()).decode(), "invalid"]:
        path = open_session(node, python)
        headers = {"X-User": "Ada", "Roomcast-Request": text}
        for via in mixed:
            response = fetch(via, "POST", path, headers)
            assert (response.status, response.getheader("X-Seen")) == (200, '["Ada",null,null]')


def play(server: WebServer, via: int, headers: Headers) -> Views:
    """Takes a client of the first worker through each kind of request."""
    for pid in server.pids:
        ask(server, pid, "seen")
    client = PinnedClient(server, server.pids[0], via, "polling", headers)
    client.path += "&room=a%20b+%C3%A9"
    client.request("POST", b'421["describe"]', **{"X-Step": "post", "Content-Type": "text/plain", "Cookie": "id=8; name=Zoë"})
    views = {"handler polling": json.loads(client.request("GET", **{"X-Step": "poll"}).text[3:])[0]}
    further = {name: value for name, value in headers.items() if name not in ("Host", "Origin")}
    client.websocket = websocket.create_connection(
        f"ws://127.0.0.1:{server.port}{client.path.replace('polling', 'websocket')}",
        socket=link_to(server, via).sock,
        host=headers["Host"],
        origin=headers["Origin"],
        header=further | {"X-Step": "upgrade", "Sec-WebSocket-Key": KEY},
    )
    client.send("2probe")
    assert client.receive() == "3probe"
    client.send("5")
    views["handler websocket"] = client.call("describe")
    for pid in server.pids:
        for name, records in ask(server, pid, "seen").items():
            assert name not in views, "two workers have read the request"
            assert len(records) == 1 or name.startswith("origin")
            views[name] = records[0]
    # Each client has its own session id and ports.
    text = json.dumps(views).replace(client.session, "")
    return json.loads(re.sub(r'("REMOTE_PORT": "|client": \["[\d.]+", )\d+', r"\g<1>0", text))


def printed_after(server: WebServer, text: str) -> str:
    return until(lambda: re.search(rf"{re.escape(text)} (\w+)\.", server.output), text)[1]


def open_session(owner: WebServer, via: WebServer) -> str:
    """Returns the path of a new session, once `via` can forward to its owner."""

    def attempt() -> str | None:
        path = f"{POLLING}&sid={json.loads(owner.get(POLLING)[1:])['sid']}"
        return path if fetch(via, "POST", path, {}, b"40").status == 200 else None

    return until(attempt)


def fetch(server: WebServer, method: str, path: str, headers: Headers, body: bytes = b'42["ignored"]') -> Any:
    with contextlib.closing(Link("127.0.0.1", server.port, DEADLINE_SECONDS)) as link:
        return link.fetch(method, path, body, headers)
