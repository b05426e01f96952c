"""`sticky` and `claim`, without a browser. Each server has a port of its own, so a test chooses where a request arrives."""

import collections
import contextlib
import hashlib
import http.client
import json
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import roomcast
import socketio
import websocket
from harness import DEADLINE_SECONDS, JsDriver, at_end, cluster_name, serve, until
from web_servers import complaints

PAGE = {"Accept": "text/html,*/*"}
EVENTS = {"Accept": "text/event-stream"}
EXTRAS = {"gunicorn": ["--worker-class=uvicorn_worker.UvicornWorker"]}


def start(name, count=2, *args):
    env = {"ROOMCAST_CLUSTER": cluster_name(name)}
    servers = [serve("uvicorn", "browsers:app", *args, env=env, wait=False) for _ in range(count)]
    for server in servers:
        server.wait_until_listening()
    for server in servers:
        server.cookies = cookies_of(server, count)
    for server in servers:
        server.cookie = servers[0].cookies[server.pid]
    return servers


def cookies_of(server, count):
    """A cookie for each of the processes, once the server places browsers on all of them."""
    cookies = {}

    def load_page():
        response = ask(server, "/page", headers=PAGE)
        cookies[response.value] = response.cookie
        return len(cookies) == count

    until(load_page, lambda: cookies)
    return cookies


def begin(server, path, cookie=None, body=None, headers=None):
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=DEADLINE_SECONDS)
    at_end(connection.close)
    connection.request("GET" if body is None else "POST", path, body, {**({"Cookie": cookie} if cookie else {}), **(headers or {})})
    return connection


def ask(*args, **options):
    with contextlib.closing(begin(*args, **options)) as connection:
        response = connection.getresponse()
        response.body = response.read()
    with contextlib.suppress(ValueError):
        response.value = json.loads(response.body)
    response.set_cookie = next((it for it in response.headers.get_all("set-cookie", []) if it.startswith("roomcast=")), None)
    response.cookie = response.set_cookie and response.set_cookie.partition(";")[0]
    return response


def open_websocket(server, cookie, subprotocols=("chat",), path="/echo"):
    client = websocket.create_connection(f"ws://127.0.0.1:{server.port}{path}", DEADLINE_SECONDS, cookie=cookie, subprotocols=subprotocols)
    at_end(client.shutdown)
    # The library would send the cookie of a response with later requests.
    websocket._handshake.CookieJar.jar.clear()
    return client


def close_frame(client):
    opcode, data = client.recv_data(control_frame=False)
    assert opcode == websocket.ABNF.OPCODE_CLOSE
    return int.from_bytes(data[:2], "big"), data[2:].decode()


def peak_bytes(server):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{server.pid}/status").read_text())[1])


def settled(read):
    """A value, once it has stopped changing."""
    values = [None]
    until(lambda: time.sleep(0.3) or values.append(read()) or values[-1] == values[-2])
    return values[-1]


@pytest.fixture(scope="module")
def cluster():
    return start("sticky")


@pytest.fixture
def pair(cluster):
    yield cluster
    unexpected = [line for server in cluster for line in complaints(server)]
    for server in cluster:
        server.lines.clear()
    assert unexpected == []


def test_only_a_page_load_gets_a_cookie_which_leads_to_one_process(pair):
    for server in pair:
        plain = ask(server, "/page")
        assert (plain.value, plain.cookie) == (server.pid, None)
    placed = [ask(pair[0], "/page", headers=PAGE) for _ in range(20)]
    assert min(collections.Counter(response.value for response in placed)[server.pid] for server in pair) >= 5
    for response in placed:
        assert re.fullmatch(r"roomcast=~[\w-]{24}; Path=/; Max-Age=31536000; HttpOnly; SameSite=Lax", response.set_cookie)
        assert response.headers.get_all("cache-control") == ["private, no-store"] and "own=1" in response.headers.get_all("set-cookie")
        for server in pair:
            again = ask(server, "/page", f"a=b; {response.cookie}; c=d", headers=PAGE)
            assert (again.value, again.cookie, again.getheader("cache-control")) == (response.value, None, "public, max-age=60")
    assert ask(pair[0], "/page", headers={**PAGE, "X-Forwarded-Proto": "https"}).set_cookie.endswith("; Secure")


@pytest.mark.parametrize("value", ["x", "~", "~" + "A" * 24, "é\x7f%0d%0a", '"~a; b', ("~" + "A" * 24) * 1000], ids=range(6))
def test_a_bad_cookie_is_replaced_alike_on_each_server(pair, value):
    first, second = [ask(server, "/page", f"roomcast={value}") for server in pair]
    assert (first.value, first.cookie) == (second.value, second.cookie) and len(first.cookie) < 250
    assert [(it.value, it.cookie) for it in (ask(server, "/page", first.cookie) for server in pair)] == [(first.value, None)] * 2


@pytest.mark.parametrize("body", [None, b"", b"small", bytes(3 << 20), [b"a", b"b" * 100_000]], ids=range(5))
def test_the_application_sees_a_forwarded_request_as_a_direct_one(pair, body):
    holder = pair[0]
    headers = {"Host": "example.com", "X-Forwarded-For": "192.0.2.7", "X-Odd": b"\xff", "Roomcast-Request": "e30="}
    direct, forwarded = [ask(server, "/seen/%C3%A9%2F?a=%ff&sid=x", holder.cookie, body, headers).value for server in pair]
    assert (direct.pop("server"), forwarded.pop("server")) == tuple(["127.0.0.1", server.port] for server in pair)
    # These refer to the web server's own files and objects.
    assert set(direct.pop("extensions", {})) >= set(forwarded.pop("extensions", {}))
    assert forwarded == direct and direct["state"] == {"pid": holder.pid} and direct["client"][0] == "192.0.2.7"
    assert direct["digest"] == hashlib.sha256(b"".join(body) if isinstance(body, list) else body or b"").hexdigest()


def test_a_response_may_precede_the_body(pair):
    holder, forwarder = pair
    for extra in ({}, {"Expect": "100-continue"}):
        connection = begin(forwarder, "/early", holder.cookie, b"", {"Content-Length": str(1 << 30), **extra})
        assert connection.sock.recv(12) == b"HTTP/1.1 413"


def test_bodies_stream_with_backpressure(pair, is_slow):
    holder, forwarder = pair
    assert ask(forwarder, "/large", holder.cookie).body == bytes(range(256)) * 10_001
    before, mebibytes = [*map(peak_bytes, pair)], 1024 if is_slow else 64
    piece, digest = os.urandom(1 << 20), hashlib.sha256()
    for _ in range(mebibytes):
        digest.update(piece)
    assert ask(forwarder, "/seen", holder.cookie, [piece] * mebibytes).value["digest"] == digest.hexdigest()

    unread = begin(forwarder, "/stuck", holder.cookie, b"", {"Content-Length": str(1 << 30)}).sock
    unread.settimeout(0.5)
    with pytest.raises(TimeoutError):
        for _ in range(64):
            unread.sendall(piece)

    connection = begin(forwarder, "/events", holder.cookie)
    stream = connection.getresponse()
    assert settled(lambda: ask(holder, "/state").value["sent"]) < 32 << 20
    for _ in range(mebibytes):
        assert stream.read(1 << 20) == (b"data: " + b"x" * 16_376 + b"\n\n") * 64
    stream.close()
    connection.close()
    until(lambda: ask(holder, "/state").value["gone"] == 1)
    assert max(peak_bytes(server) - peak for server, peak in zip(pair, before, strict=True)) < 32 << 20


def test_a_websocket_keeps_its_messages_subprotocol_and_close_codes(pair):
    holder, forwarder = pair
    client = open_websocket(forwarder, holder.cookie)
    assert (client.subprotocol, client.recv()) == ("chat", str(holder.pid))
    for message in ["", "é" * 100_000, b"", b"\0\xff" * 100_000]:
        client.send(message, websocket.ABNF.OPCODE_TEXT if isinstance(message, str) else websocket.ABNF.OPCODE_BINARY)
        assert client.recv() == message
    client.send("close")
    assert close_frame(client) == (4001, "asked")
    client = open_websocket(forwarder, "roomcast=bad")
    assert client.headers["set-cookie"].startswith("roomcast=~")
    open_websocket(forwarder, holder.cookie).send_close(4002)
    holder.wait_for("closed with 4002")
    with pytest.raises(websocket.WebSocketBadStatusException, match="403"):
        open_websocket(forwarder, holder.cookie, None)


def test_the_last_messages_of_a_client_arrive_while_the_application_sends(pair):
    holder, forwarder = pair
    for _ in range(10):
        client = open_websocket(forwarder, holder.cookie, path="/talk")
        client.recv()
        for _ in range(20):
            client.send("x" * 5000)
        client.close(4002, timeout=DEADLINE_SECONDS)
    holder.wait_for("got ", 10)
    assert holder.output.count("got 20 and 4002") == 10


def test_a_declined_request_is_served_whole_where_it_has_arrived():
    leaving, staying = start("sticky-declined")
    # It stays in the cluster until this has ended.
    begin(leaving, "/stuck")
    leaving.wait_for("a request is stuck")
    client = open_websocket(staying, leaving.cookie)
    client.recv()
    leaving.signal()
    assert close_frame(client)[0] == 1012
    seen = ask(staying, "/seen", leaving.cookie, b"body").value
    assert (seen["state"]["pid"], seen["digest"]) == (staying.pid, hashlib.sha256(b"body").hexdigest())
    assert open_websocket(staying, leaving.cookie).recv() == str(staying.pid)


@pytest.mark.parametrize("transports", [["polling", "websocket"], ["websocket"], ["polling"]], ids="+".join)
def test_the_official_client_reaches_its_holder(pair, transports):
    holder, forwarder = pair
    [client] = JsDriver().connect(forwarder.url, transports=transports, extraHeaders={"Cookie": holder.cookie})
    until(lambda: client.transport == transports[-1])
    assert client.call("pid") == holder.pid
    client.call("burst", 2000)
    until(lambda: len(client.events) == 2000)
    assert client.received("said") == [number if number % 50 else bytes([number % 256]) for number in range(2000)]
    client.close()


def test_an_error_of_the_application_is_logged_and_ends_the_response(pair):
    holder, forwarder = pair
    assert ask(forwarder, "/fail", holder.cookie).status == 500
    with pytest.raises(http.client.IncompleteRead):
        ask(forwarder, "/fail?late", holder.cookie)
    holder.wait_for("LookupError: a fault of the application", 2)
    forwarder.wait_for("Error: the application has failed in another process", 2)
    for server in pair:
        server.lines.clear()


def test_a_stall_loses_no_browser(is_slow):
    holder, forwarder = start("sticky-stall")
    client = open_websocket(forwarder, holder.cookie)
    client.recv()
    holder.signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        answers = []
        for _ in range(15 if is_slow else 1):
            answers.append(pool.submit(ask, forwarder, "/seen", holder.cookie, b"body"))
            time.sleep(1)
        holder.signal(signal.SIGCONT)
    assert {(it.result().value["state"]["pid"], it.result().cookie) for it in answers} == {(holder.pid, None)}
    client.send("still open")
    assert client.recv() == "still open"


def test_a_shutdown_and_a_crash_move_only_their_own_browsers():
    stopped, crashed, staying = start("sticky-ends", 3)
    [claimed] = [server for server in (stopped, crashed, staying) if ask(server, "/claim").value]
    assert claimed is stopped
    own, passing = [open_websocket(*ends) for ends in [(staying, stopped.cookie), (stopped, staying.cookie)]]
    streams = [
        begin(server, "/events", holder.cookie, headers=EVENTS).getresponse() for server, holder in [(staying, stopped), (stopped, staying)]
    ]
    slow = [begin(server, "/slow?stream", holder.cookie, b"") for server, holder in [(staying, stopped), (stopped, staying)]]
    for server in (stopped, staying):
        server.wait_for("a slow request has begun")
    stopped.signal()
    assert [json.load(it.getresponse()) for it in slow] == [stopped.pid, staying.pid]
    assert [(client.recv(), close_frame(client)[0]) for client in (own, passing)] == [(str(it.pid), 1012) for it in (stopped, staying)]
    assert all(stream.read().endswith(b"\n\n") for stream in streams)
    stopped.wait()
    assert complaints(stopped) == []
    moved = [ask(server, "/page", stopped.cookie) for server in (crashed, staying)]
    assert moved[0].cookie and (moved[0].value, moved[0].cookie) == (moved[1].value, moved[1].cookie)
    assert until(lambda: ask(crashed, "/claim").value) and not ask(staying, "/claim").value

    client, upload = open_websocket(staying, crashed.cookie), begin(staying, "/stuck", crashed.cookie, b"once")
    client.recv()
    crashed.wait_for("a request is stuck")
    crashed.kill()
    page = ask(staying, "/page", crashed.cookie)
    assert page.value == staying.pid and page.cookie
    assert (upload.getresponse().status, close_frame(client)[0]) == (502, 1012)
    assert ask(staying, "/page", staying.cookie).cookie is None
    until(lambda: ask(staying, "/claim").value)


@pytest.mark.slow
def test_the_browsers_of_a_blocked_process_move_on():
    blocked, staying = start("sticky-blocked")
    begin(blocked, "/block")
    blocked.wait_for("the loop is blocked")
    response = ask(staying, "/seen", blocked.cookie, bytes(1 << 20))
    assert response.cookie and (response.value["state"]["pid"], response.value["digest"]) == (
        staying.pid,
        hashlib.sha256(bytes(1 << 20)).hexdigest(),
    )
    began = time.monotonic()
    assert {ask(staying, "/page", headers=PAGE).value for _ in range(10)} == {staying.pid}
    assert time.monotonic() < began + 20, "a new browser has waited for the blocked process"


@pytest.mark.parametrize(
    "kind", ["uvicorn", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ["gunicorn", "hypercorn", "granian"])]
)
def test_the_workers_of_one_port_need_no_settings(kind):
    server = serve(kind, "browsers:app", *EXTRAS.get(kind, []), workers=2)
    cookies = cookies_of(server, 2)
    for pid, cookie in cookies.items():
        assert [ask(server, "/seen", cookie, b"body").value["state"]["pid"] for _ in range(5)] == [pid] * 5
        assert open_websocket(server, cookie).recv() == str(pid)
    assert sorted(ask(server, "/claim", cookie).value for cookie in cookies.values()) == [False, True]


def test_threads_claim_a_name_too(tmp_path):
    source = """
import flask, flask_socketio, roomcast
app, manager = flask.Flask(__name__), roomcast.Manager()
flask_socketio.SocketIO(app, client_manager=manager, async_mode="threading")
app.get("/")(lambda: str(manager.claim("timer")))
"""
    (tmp_path / "timer.py").write_text(source)
    env = {"ROOMCAST_CLUSTER": cluster_name("sticky-threads")}
    servers = [serve("gunicorn", "timer:app", "--pythonpath", tmp_path, "--threads=4", env=env) for _ in range(2)]
    assert [server.get("/") for server in servers * 2] == ["True", "False"] * 2


def test_mistakes_get_clear_errors():
    job = roomcast.Manager(write_only=True)
    for name, error in [(7, TypeError), ("", ValueError), ("é" * 129, ValueError), ("timer", roomcast.Error)]:
        with pytest.raises(error):
            job.claim(name)
    foreign = type("OtherManager", (socketio.AsyncManager,), {})()
    for sio in (None, socketio.Server(), socketio.AsyncServer(async_mode="aiohttp")):
        with pytest.raises(TypeError, match="expected an ASGI application"):
            roomcast.sticky(print, sio)
    with pytest.raises(TypeError, match="not OtherManager"):
        roomcast.sticky(print, socketio.AsyncServer(async_mode="asgi", client_manager=foreign))
