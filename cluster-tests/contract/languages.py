"""Starts the server `returns` in any of the three languages."""

import os
import re
import sys
import urllib.request

import pytest
from harness import APPS, DEADLINE_SECONDS, REPOSITORY, Process, free_port, until
from pinned_ports import pinned_ports, shared_listener

SERVERS = {
    "Rust": ("rust", [os.environ.get("RETURNS")]),
    "Node.js": ("node", ["node", REPOSITORY / "src/nodejs/tests/returns-server.mjs"]),
    "asyncio": ("a", [sys.executable, APPS / "returns.py"]),
    "threads": ("b", [sys.executable, APPS / "returns.py"]),
    "gevent": ("c", [sys.executable, APPS / "returns.py"]),
}
# Each server is an owner and a forwarder once.
PAIRS = [("Rust", "Node.js"), ("Node.js", "asyncio"), ("asyncio", "threads"), ("threads", "Rust")]
PAIRS += [pytest.param(*pair, marks=pytest.mark.slow) for pair in [("gevent", "Node.js"), ("Rust", "gevent"), ("Node.js", "Rust")]]
AUTH = {"rooms": ["chat"]}
SECRET = "5f" * 32

needs_rust = pytest.mark.skipif("RETURNS" not in os.environ, reason="the Rust example `returns` in RETURNS")


def start_servers(*names, others=0, **variables):
    """`others` is the number of running servers that these will find."""
    first = free_port(len(names))
    env = {"ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": f"127.0.0.1:{first}-{first + len(names) - 1}", "ROOMS": 1, "PAUSE_US": 10**6}
    env |= {"ROOMCAST_HTTP": "127.0.0.1:0", "ROOMCAST_ADMIN": "127.0.0.1:0", **variables}
    servers = [
        Process(*SERVERS[name][1], env={"ROOMCAST_ID": SERVERS[name][0], "ROOMCAST_LISTEN": f"127.0.0.1:{first + number}", **env})
        for number, name in enumerate(names)
    ]
    for server in servers:
        server.wait_for("ready http=")
        server.address, server.admin = re.search(r"ready http=(\S+) admin=(\S+)", server.output).groups()
    until(lambda: all(metrics(server).count('state="up"} 1') == len(names) - 1 + others for server in servers))
    return servers


def start_workers(name: str, **variables: object) -> list[Process]:
    """Two servers that share a port. The `address` of each leads through that port to it alone."""
    port, first = free_port(), free_port(2)
    env = {"ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": f"127.0.0.1:{first}-{first + 1}", "ROOMS": 1, "PAUSE_US": 10**6}
    env |= {"ROOMCAST_HTTP": f"127.0.0.1:{port}", **variables}
    servers = []
    for number in range(2):
        admin = f"127.0.0.1:{free_port()}"
        own = {"ROOMCAST_ID": f"{SERVERS[name][0]}{number}", "ROOMCAST_LISTEN": f"127.0.0.1:{first + number}", "ROOMCAST_ADMIN": admin}
        with shared_listener(port) as listener:
            servers.append(Process(*SERVERS[name][1], env={**env, **own, "LISTENER": listener.fileno()}, pass_fds=[listener.fileno()]))
        servers[-1].admin = admin
    for server in servers:
        server.wait_for("ready http=")
    pids = [int(re.search(r"worker=(\d+)", server.output)[1]) for server in servers]
    for server, pinned in zip(servers, pinned_ports(port, pids), strict=True):
        server.address = f"127.0.0.1:{pinned}"
    until(lambda: all('state="up"} 1' in metrics(server) for server in servers))
    return servers


def metrics(server):
    with urllib.request.urlopen(f"http://{server.admin}/metrics", timeout=DEADLINE_SECONDS) as response:
        return response.read().decode()
