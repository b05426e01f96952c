"""Starts servers in any language. It has these programs:

- `returns` emits numbered messages by itself, and ends in various ways.
- `scenes` does what a client orders: see `stage.py`.
- `documents`, only in Rust and Node.js, has keys: see `test_keys_scenes.py`.

A name like `released Rust` selects the newest release's own `scenes` or `documents`.
"""

import itertools
import os
import re
import socket
import sys
import urllib.request
from pathlib import Path

import pytest
from features import WEB_SERVERS
from harness import APPS, DEADLINE_SECONDS, REPOSITORY, Process, free_port, serve, until
from pinned_ports import pinned_ports, shared_listener

# The id and the command of `returns`.
SERVERS = {
    "Rust": ("rust", [os.environ.get("RETURNS")]),
    "Node.js": ("node", ["node", REPOSITORY / "src/nodejs/tests/returns-server.mjs"]),
    "asyncio": ("a", [sys.executable, APPS / "returns.py"]),
    "threads": ("b", [sys.executable, APPS / "returns.py"]),
    "gevent": ("c", [sys.executable, APPS / "returns.py"]),
}
RUST_VARIABLES = {"scenes": "SELECTS", "documents": "DOCUMENTS"}
PYTHON_MODES = {"asyncio": "asgi", "threads": "threading", "gevent": "gevent"}
# Each server is an owner and a forwarder once.
PAIRS = [("Rust", "Node.js"), ("Node.js", "asyncio"), ("asyncio", "threads"), ("threads", "Rust")]
PAIRS += [pytest.param(*pair, marks=pytest.mark.slow) for pair in [("gevent", "Node.js"), ("Rust", "gevent"), ("Node.js", "Rust")]]
AUTH = {"rooms": ["chat"]}
SECRET = "5f" * 32

needs_rust = pytest.mark.skipif(not {"RETURNS", "SELECTS"} <= os.environ.keys(), reason="the Rust examples in RETURNS and SELECTS")
_numbers = itertools.count()


def start_servers(*names, program="returns", others=0, **variables):
    """Returns linked processes with the attributes `language`, `id`, `listen`, `address` and `admin`.

    `others` is the number of running servers that these will find.
    """
    first = free_port(len(names))
    env = {"ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": f"127.0.0.1:{first}-{first + len(names) - 1}", "ROOMS": 1, "PAUSE_US": 10**6}
    env |= {"ROOMCAST_HTTP": "127.0.0.1:0", "ROOMCAST_ADMIN": "127.0.0.1:0", **variables}
    servers = [_launch(name, program, {"ROOMCAST_LISTEN": f"127.0.0.1:{first + number}", **env}) for number, name in enumerate(names)]
    for server in servers:
        if hasattr(server, "admin"):
            until(lambda server=server: _accepts(server.address) and _accepts(server.admin), lambda server=server: server.output)
        else:
            server.wait_for("ready http=")
            server.address, server.admin = re.search(r"ready http=(\S+) admin=(\S+)", server.output).groups()
    until(lambda: all(metrics(server).count('state="up"} 1') == len(names) - 1 + others for server in servers))
    return servers


def _launch(name, program, env):
    is_released = name.startswith("released ")
    name = name.removeprefix("released ")
    tree = Path(os.environ["RELEASED"]) if is_released else REPOSITORY
    programs = tree / "cluster-tests/contract/servers"
    env = {"ROOMCAST_ID": SERVERS[name][0] if program == "returns" else f"s{next(_numbers)}", **env}
    if program == "returns":
        assert not is_released
        server = Process(*SERVERS[name][1], env=env)
    elif name == "Rust":
        server = Process(os.environ["RELEASED_" * is_released + RUST_VARIABLES[program]], env=env)
    elif name == "Node.js":
        server = Process("node", programs / f"{program}.mjs", env=env)
    else:
        kind, *args = WEB_SERVERS[PYTHON_MODES[name]]
        env |= {"MODE": PYTHON_MODES[name], "SERIALIZER": env.get("PARSER", "default"), "ROOMCAST_STATUS": f"127.0.0.1:{free_port()}"}
        paths = [programs, tree / "src/python/tests/apps", *[tree / "src/python"] * is_released]
        server = serve(kind, "scenes:app", *args, env={**env, "PYTHONPATH": os.pathsep.join(map(str, paths))}, wait=False)
        server.address, server.admin = f"127.0.0.1:{server.port}", env["ROOMCAST_STATUS"]
    server.language, server.id, server.listen = name, env["ROOMCAST_ID"], env["ROOMCAST_LISTEN"]
    return server


def _accepts(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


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


def metric(server, name):
    """The value of a metric, whose name includes its labels."""
    return int(re.search(rf"^roomcast_{re.escape(name)} (\d+)$", metrics(server), re.MULTILINE)[1])
