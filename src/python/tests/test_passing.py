"""A WebSocket that reaches the wrong worker of a shared port moves to the owner of its session."""

import contextlib
import http.client
import itertools
import json
import os
import re
import resource
import signal
import ssl
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import websocket
from harness import JsClient, WebServer, at_end, free_port, js_clients, python_clients, scope, serve, stall, until
from pinned_ports import metric, pinned_ports
from released_programs import TODAY
from shared_port import check_reload, logged_workers, wait_for_cluster
from web_servers import SETUPS, PinnedClient, complaints, find_workers, has_ended, link_to, make_certificate, slow

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Linux")
UVICORNS = [f"uvicorn --ws={ws} --loop={loop}" for ws in ["websockets-sansio", "websockets", "wsproto"] for loop in ["asyncio", "uvloop"]]
# These replace a worker at once.
GUNICORNS = ["threads-preload", "gevent-preload", "uvicorn-worker-preload"]
QUICK = [UVICORNS[0], GUNICORNS[0]]
STEPS = ["before-send", "after-send", "before-take", "after-take"]


def launch(setup: str, *args: object, wait: bool = True, **env: object) -> WebServer:
    name, *options = setup.split()
    kind, inner, *usual = SETUPS[name]
    status = f"127.0.0.1:{free_port()}"
    env |= {"INNER": inner, "ASYNC_MODE": "gevent" if "gevent" in name else "threading", "ROOMCAST_STATUS": status}
    server = serve(kind, "web.passing:app", *usual, *options, *args, workers=2, env=env, wait=wait)
    server.status, server.setup = status, setup
    return server


def start(setup: str, **env: object) -> WebServer:
    server = launch(setup, **env)
    server.pids = sorted(find_workers(server, 2))
    wait_for_cluster(server)
    return server


def errors(server: WebServer) -> list[str]:
    """On a busy machine, a worker that a test stalls can cause warnings about a peer."""
    return [line for line in complaints(server) if not re.match(r"roomcast WARNING.* (peer|tried)=", line)] + re.findall(
        r".*(?:ERROR|Task was destroyed).*", server.output
    )


def routed_clients(server: WebServer, ports: list[int], count: int, **options: object) -> list[JsClient]:
    """Their handshakes go to the first port, and their other requests to the second."""
    route = {name: f"127.0.0.1:{port}" for name, port in zip(["owner", "forwarder", "fallback"], [*ports, server.port], strict=True)}
    clients = js_clients(server.url, count, route=route, **options)
    until(lambda: all(client.transport == "websocket" for client in clients), lambda: clients)
    return clients


def open_files(pid: int) -> set[str]:
    found = set()
    for link in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            found.add(os.readlink(link))
    return found


class Upgrade:
    """The upgrade of a new session, step by step. `client` polls at the owner until it has finished."""

    def __init__(self, server: WebServer, owner: int, via: int) -> None:
        self.client = PinnedClient(server, owner, owner, "polling")
        self.socket = link_to(server, via).sock
        self._pids = {owner, via}
        row = rf":{server.port:04X} \w+:{self.socket.getsockname()[1]:04X} 01(?: +\S+){{5}} +(\d+)"
        self.inode = int(until(lambda: re.search(row, Path("/proc/net/tcp").read_text()))[1])

    def request(self, *headers: str) -> "Upgrade":
        lines = [f"GET {self.client.path.replace('polling', 'websocket')} HTTP/1.1", "Host: test", "Connection: Upgrade"]
        lines += ["Upgrade: websocket", "Sec-WebSocket-Version: 13", f"Sec-WebSocket-Key: {'A' * 22}==", *headers, "", ""]
        self.socket.sendall("\r\n".join(lines).encode())
        return self

    def response(self) -> str:
        """Its head, or an empty text if the connection has ended."""
        head = b""
        with contextlib.suppress(ConnectionError):
            while not head.endswith(b"\r\n\r\n") and (byte := self.socket.recv(1)):
                head += byte
        return re.sub(r"date: .*\n", "", head.decode().lower())

    def finish(self) -> PinnedClient:
        assert self.response().startswith("http/1.1 101")
        client = self.client
        client.websocket = websocket.WebSocket()
        client.websocket.sock, client.websocket.connected = self.socket, True
        client.send("2probe")
        assert client.receive() == "3probe"
        client.send("5")
        return client

    def wait_for_holders(self, *pids: int) -> None:
        def holders() -> set[int]:
            return {pid for pid in self._pids if f"socket:[{self.inode}]" in open_files(pid)}

        until(lambda: holders() == set(pids), holders)

    def close(self) -> None:
        self.socket.close()
        self.wait_for_holders()


class TestEachWebServer:
    @pytest.fixture(scope="class", params=[*QUICK, *slow(*UVICORNS[1:], *GUNICORNS[1:], "fastapi")])
    @classmethod
    def cluster(cls, request: pytest.FixtureRequest) -> Iterator[WebServer]:
        with scope():
            yield start(request.param, **({"SENTRY": 1} if request.param == "fastapi" else {}))

    @pytest.fixture
    def server(self, cluster: WebServer) -> Iterator[WebServer]:
        cluster.lines.clear()
        yield cluster
        assert errors(cluster) == []

    def test_the_owner_has_the_only_copy_and_the_middleware_runs_once(self, server: WebServer) -> None:
        owner, via = server.pids
        upgrade = Upgrade(server, owner, via).request("Origin: http://test", "X-Forwarded-For: 127.0.0.9", "X-Name: Ada")
        client = upgrade.finish()
        upgrade.wait_for_holders(owner)
        stall(via)
        at_end(os.kill, via, signal.SIGCONT)
        assert client.call("describe")["pid"] == owner
        # The connection for its polls is still open.
        until(lambda: client.call("connections") == 2, lambda: client.call("connections"))
        upgrade.close()
        server.wait_for(f"disconnected {client.sid}")
        assert re.findall(r"upgrade in (\d+)", server.output) == [str(via)]
        assert json.dumps({"pid": owner, "address": "127.0.0.9", "header": "Ada", "cookie": None}) in server.output
        os.kill(via, signal.SIGCONT)
        client.link.close()
        for pid in server.pids:
            witness = PinnedClient(server, pid, pid, "websocket")
            until(lambda witness=witness: witness.call("connections") == 1, f"the count of {pid}")

    def test_official_clients_are_direct_ones(self, server: WebServer) -> None:
        before = metric(server.status, "passed_websockets_total")
        ports = pinned_ports(server.port, server.pids)
        clients = routed_clients(server, ports, 3)
        until(lambda: metric(server.status, "passed_websockets_total") == before + 3)
        messages = [b"\x00\xff", "ü" * 200_000, *range(20)]
        for message in messages:
            clients[0].call("say", message)
        until(lambda: all(client.received("said") == messages for client in clients), lambda: clients)
        if "threads" not in server.setup:
            until(lambda: metric(server.status, "client_deliveries_total", "batched") > len(messages))
        with pytest.MonkeyPatch.context() as patch:
            connect = websocket.create_connection
            patch.setattr(websocket, "create_connection", lambda url, **it: connect(url, socket=link_to(server, server.pids[1]).sock, **it))
            [client] = python_clients(f"http://127.0.0.1:{ports[0]}")
        assert (client.transport, client.call("describe")["pid"]) == ("websocket", server.pids[0])
        until(lambda: metric(server.status, "passed_websockets_total") == before + 4)
        assert metric(server.status, "forwarded_clients") == 0

    def test_compression_and_refusals_are_those_of_a_direct_client(self, server: WebServer) -> None:
        def responses(header: str) -> Iterator[str]:
            for via in server.pids:
                with contextlib.closing(Upgrade(server, server.pids[0], via)) as upgrade:
                    yield upgrade.request(header).response()

        direct, passed = responses("Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits")
        assert passed == direct
        assert "permessage-deflate" in passed
        direct, passed = (it.split()[1] for it in responses("Origin: http://refused.example"))
        assert passed == direct != "101"

    def test_a_client_that_leaves_during_its_pass_leaves_no_trace(self, server: WebServer) -> None:
        owner, via = server.pids
        upgrade = Upgrade(server, owner, via)
        stall(owner)
        at_end(os.kill, owner, signal.SIGCONT)
        upgrade.request().wait_for_holders()
        for file in Path(f"/proc/{via}/fdinfo").iterdir():
            with contextlib.suppress(FileNotFoundError):
                assert f" ino:{upgrade.inode:x} " not in file.read_text(), "the sender still polls the connection"
        upgrade.socket.close()
        os.kill(owner, signal.SIGCONT)
        # The owner takes its connections in order.
        assert Upgrade(server, owner, via).request().finish().call("describe")["pid"] == owner
        upgrade.wait_for_holders()


@pytest.mark.parametrize("setup", slow(*QUICK))
def test_the_setting_keeps_the_trunk(setup: str) -> None:
    server = start(setup, ROOMCAST_PASS_WEBSOCKETS="false")
    assert_takes_the_trunk(server)


@pytest.mark.slow
def test_middleware_that_can_read_the_messages_keeps_the_trunk() -> None:
    server = start("uvicorn")
    assert_takes_the_trunk(server, "X-Wrap: send")
    assert_takes_the_trunk(server, "X-Wrap: receive")


def assert_takes_the_trunk(server: WebServer, *headers: str) -> None:
    upgrade = Upgrade(server, *server.pids).request(*headers)
    assert upgrade.finish().call("describe")["pid"] == server.pids[0]
    upgrade.wait_for_holders(server.pids[1])
    assert metric(server.status, "passed_websockets_total") == 0


@pytest.mark.parametrize("setup", slow("uvicorn", "threads", "gevent"))
def test_tls_keeps_the_trunk(setup: str, tmp_path: Path) -> None:
    key, certificate = make_certificate(tmp_path)
    prefix = "--ssl-" if setup == "uvicorn" else "--"
    server = launch(setup, f"{prefix}keyfile={key}", f"{prefix}certfile={certificate}")
    pids = logged_workers(server)
    links = []
    for other in pids:
        stall(other)
        links.append(http.client.HTTPSConnection("127.0.0.1", server.port, context=ssl.create_default_context(cafile=certificate)))
        at_end(links[-1].close)
        links[-1].request("GET", "/socket.io/?EIO=4&transport=polling")
        session = json.loads(links[-1].getresponse().read()[1:])["sid"]
        os.kill(other, signal.SIGCONT)
    client = websocket.create_connection(f"ws://test/socket.io/?EIO=4&transport=websocket&sid={session}", socket=links[0].sock)
    client.send("2probe")
    assert client.recv() == "3probe"
    assert metric(server.status, "passed_websockets_total") == 0


@pytest.mark.parametrize(
    "setup",
    slow(
        *(f"uvicorn --loop={loop} --uds=PATH" for loop in ["asyncio", "uvloop"]),
        *(f"{name} {option}" for name in ["threads", "gevent"] for option in ["--bind=unix:PATH", "--proxy-protocol"]),
        "fastapi --root-path=/socket.io",
    ),
)
def test_clients_move_behind_a_proxy(setup: str) -> None:
    path = f"{os.environ['TMPDIR']}/{free_port()}.sock"
    server = launch(setup.replace("PATH", path), wait=False)
    pids = logged_workers(server)
    preamble = "PROXY TCP4 127.0.0.9 127.0.0.1 4000 80\r\n" if "proxy-protocol" in setup else ""
    [client] = routed_clients(server, pinned_ports(path if "PATH" in setup else server.port, pids, preamble), 1)
    assert client.call("describe")["pid"] == pids[0]
    until(lambda: metric(server.status, "passed_websockets_total") == 1)
    assert errors(server) == []


@pytest.mark.parametrize("fault", ["stop", "kill"])
@pytest.mark.parametrize("setup", slow(*GUNICORNS))
def test_a_fault_of_either_worker_at_any_step_leaves_no_client_waiting(setup: str, fault: str) -> None:
    server = start(setup)
    for step, is_owner in itertools.product(STEPS, [False, True]):
        print(step, "owner" if is_owner else "sender")
        owner, via = find_workers(server, 2)
        victim = owner if is_owner else via
        upgrade = Upgrade(server, owner, via)
        hold = Path(os.environ["TMPDIR"], f"hold-{step}")
        hold.touch()
        at_end(hold.unlink, True)
        upgrade.request()
        server.wait_for(f"held {step}", 1 + is_owner)
        if fault == "kill":
            os.kill(victim, signal.SIGKILL)
            until(lambda victim=victim: not Path(f"/proc/{victim}").exists())
        else:
            stall(victim)
        hold.unlink()
        needs_victim = is_owner or step == "before-send"
        if fault == "stop" and needs_victim:
            if is_owner:
                until(lambda it=upgrade, via=via: f"socket:[{it.inode}]" not in open_files(via), "the sender's close")
            os.kill(victim, signal.SIGCONT)
        if fault == "stop" or not needs_victim:
            upgrade.finish()
        else:
            # The owner may have responded before its end.
            while upgrade.response().startswith("http/1.1 101"):
                pass
        if fault == "stop" or not is_owner:
            assert upgrade.client.call("describe")["pid"] == owner
        if fault == "stop":
            os.kill(victim, signal.SIGCONT)
        upgrade.close()
    assert server.tracebacks == []


@pytest.mark.parametrize("setup", slow(*GUNICORNS))
def test_a_client_keeps_polling_while_its_owner_is_at_the_file_limit(setup: str) -> None:
    server = start(setup)
    owner, via = server.pids
    first, refused, last = (Upgrade(server, owner, via) for _ in range(3))
    first.request().finish()
    limits = resource.prlimit(owner, resource.RLIMIT_NOFILE)
    resource.prlimit(owner, resource.RLIMIT_NOFILE, (3, limits[1]))
    assert refused.request().response() == ""
    server.wait_for("too many open files")
    assert refused.client.call("describe")["pid"] == owner
    resource.prlimit(owner, resource.RLIMIT_NOFILE, limits)
    assert last.request().finish().call("describe")["pid"] == owner
    last.wait_for_holders(owner)
    assert server.tracebacks == []


@pytest.mark.parametrize("setup", slow(*UVICORNS[1:5], *GUNICORNS))
def test_a_client_outlasts_its_sender_and_ends_gracefully_with_its_owner(setup: str) -> None:
    server = start(setup)
    owner, via = server.pids
    client = Upgrade(server, owner, via).request().finish()
    client.link.close()
    os.kill(via, signal.SIGTERM)
    until(lambda: has_ended(via), "the end of the sender")
    client.send('42["say","last"]')
    assert client.said() == "last"
    os.kill(owner, signal.SIGTERM)
    # This ping confirms the last messages.
    assert client.receive() == "2"
    client.send("3")
    assert client.receive() is None
    client.websocket.shutdown()
    server.wait_for(f"disconnected {client.sid}")
    until(lambda: has_ended(owner), "the end of the owner")
    assert errors(server) == []


@pytest.mark.parametrize("kind", slow("threads", "uvicorn-worker"))
def test_a_reload_loses_no_message(kind: str, tmp_path: Path) -> None:
    check_reload(kind, TODAY, tmp_path)
