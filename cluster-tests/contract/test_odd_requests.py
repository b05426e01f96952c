"""Two servers parse a forwarded request. However odd it is, its owner sees what it would see directly, or the request is refused.

The servers of `scenes` print what their middleware reads of each request with the header `X-Case`. `ODD_SEEDS=7` or `1-30` selects seeds.
"""

import base64
import contextlib
import json
import os
import random
import re
import socket
import urllib.request
from dataclasses import dataclass
from typing import Any

import pytest
from harness import DEADLINE_SECONDS, Process
from languages import needs_rust, start_servers
from seeds import long_count

pytestmark = needs_rust
# Each is an owner and a forwarding server for all others.
SERVERS = ["Rust", "Rust", "Node.js", "Node.js", "asyncio", "threads"]
CASES_PER_SEED = 10
# No server has this address.
CLIENT = "127.0.0.9"
PATH = "/socket.io/?EIO=4&transport="
# A request that is still unanswered then counts as refused, unless its owner has seen it.
RESPONSE_SECONDS = 0.3
# All languages' Engine.IO ids have at least this length.
ID_CHARS = 16
STATE = {"headers": {"x-a": "forged"}, "values": {}, "socket": {"remoteAddress": "203.0.113.9"}}
STATES = [base64.b64encode(json.dumps(STATE).encode()).decode(), "!", base64.b64encode(b"null").decode()]
# `{0}` and `{1}` are sessions of the owner.
QUERIES = [
    *["&sid={0}"] * 12,
    *["&sid={0}&sid={1}", "&sid=&sid={0}", "&sid={0}&sid=", "&sid={0}&%73id={1}", "&%73id={1}&sid={0}", "&%73id={0}", "&sid&sid={0}"],
    *["#&sid={0}", "&a=#&sid={0}", "&sid={0}#&sid={1}", "&sid={0}&a=#b", "&a=b;sid={1}&sid={0}", "&a=?sid={0}", "&xsid={1}&sid={0}"],
]
CONNECTIONS = ["upgrade", "keep-alive, Upgrade", "Upgrade, close", "close", "keep-alive", "x-a", "Upgrade,", "upgrades", ""]
ODD_HEADERS = [
    ["X-A: 1", "X-A: 2"],
    ["X-A: 1", "x-b: 2", "x-a: 3"],
    ["X-A: 1", " folded"],
    ["X-A: 1", f"\troomcast-request: {STATES[0]}"],
    [f"roomcast-request : {STATES[0]}"],
    [f"X-A: 1\nroomcast-request: {STATES[0]}"],
    *[[f"Roomcast-Request: {state}"] for state in STATES],
    *[[f"h{number}: b" for number in range(count)] for count in (80, 100, 992, 1100)],
    ["a: b"] * 1100,
    ["X-A:"],
    ["Connection: close"],
    ["Upgrade: h2c"],
    ["Content-Length: 0"],
]


@dataclass
class Case:
    """Two requests on one connection, as templates for the session ids and the label."""

    first: str
    second: str
    is_pipelined: bool


@pytest.fixture(scope="module")
def servers() -> list[Process]:
    return start_servers(*SERVERS, program="scenes")


@pytest.mark.parametrize("index", range(len(SERVERS)), ids=SERVERS)
def test_an_owner_sees_what_it_would_see_directly_or_the_request_is_refused(servers: list[Process], index: int, is_slow: bool) -> None:
    owner = servers[index]
    cases: dict[str, Case] = {}
    forwarders = [server for server in servers if server is not owner]
    for seed in seeds(is_slow):
        for forwarder in forwarders:
            pair = f"{seed}-{servers.index(forwarder)}-{index}"
            rng = random.Random(pair)
            # Each query also comes once without any other oddity. The first is the usual one, and has to be served.
            plain = [Case(request("POST", f"polling{it}", "first", [], "40"), "", is_pipelined=True) for it in dict.fromkeys(QUERIES)]
            for number, case in enumerate([*plain, *(odd_case(rng) for _ in range(CASES_PER_SEED))]):
                cases[f"{pair}-{number}"] = case
    sessions = {}
    for label, case in cases.items():
        for way, server in [("direct", owner), ("forwarded", servers[int(label.split("-")[1])])]:
            ids = sessions[label, way] = [begin(owner), begin(owner)]
            play(server, case, f"{label} {way}", ids, DEADLINE_SECONDS if label.endswith("-0") else RESPONSE_SECONDS)
    seen = sightings(owner)

    def view(label: str, way: str, part: str) -> dict[str, Any] | None:
        if not (found := seen.get(f"{label} {way} {part}")):
            return None
        known = [it[:ID_CHARS] for it in sessions[label, way]]
        sid = (found["sid"] or "")[:ID_CHARS]
        # Parsers join repeated and folded lines with different separators.
        values = {name: re.findall(r"[^,\s]+", found[name] or "") for name in ("x-a", "x-b")}
        return {"session": known.index(sid) if sid in known else None, "method": found["method"], "address": found["address"], **values}

    for label, case in cases.items():
        for part in ("first", "second"):
            direct, forwarded = view(label, "direct", part), view(label, "forwarded", part)
            context = (
                f"ODD_SEEDS={label.split('-')[0]}, {part} request of {label} through {SERVERS[int(label.split('-')[1])]}: {shorten(case)}"
            )
            assert forwarded or part == "second" or not label.endswith("-0"), context
            if forwarded:
                assert forwarded["session"] is not None and forwarded["address"] in (CLIENT, None), context
                assert "forged" not in forwarded["x-a"], context
                # The forwarding server may have repaired a request that the owner's parser refuses.
                assert direct is None or {**forwarded, "address": direct["address"]} == direct, context
    assert [server.language for server in servers if not server.is_running() or "panicked" in server.output] == []


def seeds(is_slow: bool) -> range:
    first, _, last = os.environ.get("ODD_SEEDS", f"1-{long_count(slow=10, nightly=25) if is_slow else 1}").partition("-")
    return range(int(first), int(last or first) + 1)


def odd_case(rng: random.Random) -> Case:
    headers = [line for lines in rng.sample(ODD_HEADERS, rng.choice([0, 1, 1, 2])) for line in lines]
    query = rng.choice(QUERIES)
    state = [f"roomcast-request: {rng.choice(STATES)}", "Connection: close"]
    second = rng.choice([request("GET", "polling", "second", state), request("POST", "polling&sid={1}", "second", state, "40")])
    if rng.random() < 0.4:
        headers += [f"Connection: {rng.choice(CONNECTIONS)}"] * rng.choice([0, 1])
        return Case(request("POST", f"polling{query}", "first", headers, "40"), second, rng.random() < 0.5)
    connection = rng.choice(["Upgrade"] * len(CONNECTIONS) + CONNECTIONS)
    # The owner refuses an upgrade without a key, or with another version.
    handshake = rng.choice([["Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==", f"Sec-WebSocket-Version: {it}"] for it in (13, 13, 99)] + [[]])
    headers += [f"Connection: {connection}", "Upgrade: websocket", *handshake]
    return Case(request("GET", f"websocket{query}", "first", headers, rng.choice([""] * 9 + ["40"])), second, rng.random() < 0.5)


def request(method: str, query: str, part: str, headers: list[str], body: str = "") -> str:
    lines = [f"{method} {PATH}{query} HTTP/1.1", "Host: x", "Origin: http://x", f"X-Case: {{label}} {part}", *headers]
    return "\r\n".join([*lines, *[f"Content-Length: {len(body)}"] * bool(body), "", body])


def begin(owner: Process) -> str:
    with urllib.request.urlopen(f"http://{owner.address}{PATH}polling", timeout=DEADLINE_SECONDS) as response:
        return json.loads(response.read()[1:])["sid"]


def play(server: Process, case: Case, label: str, ids: list[str], seconds: float) -> None:
    first, second = [text.format(*ids, label=label).encode() for text in (case.first, case.second)]
    host, port = server.address.split(":")
    with socket.create_connection((host, int(port)), seconds, (CLIENT, 0)) as client, contextlib.suppress(OSError):
        client.sendall(first + second * case.is_pipelined)
        response = client.recv(1 << 16)
        client.sendall(second * (not case.is_pipelined))
        # The second request closes the connection, unless a WebSocket has begun.
        while second and not response.startswith(b"HTTP/1.1 101") and client.recv(1 << 16):
            pass


def sightings(owner: Process) -> dict[str, dict[str, Any]]:
    """By the header `X-Case`."""
    play(owner, Case(request("GET", "polling", "request", []), "", is_pipelined=True), "last", [], DEADLINE_SECONDS)
    owner.wait_for('"last request"')
    return {it["x-case"]: it for it in map(json.loads, re.findall(r"seen (\{.*?\})", owner.output))}


def shorten(case: Case) -> str:
    return re.sub(r"(\\r\\n(h\d+|a): b){3,}", lambda lines: rf"\r\n[{lines[0].count(':')} headers]", repr(case))
