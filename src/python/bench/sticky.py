"""Measures the CPU time of a NiceGUI page load and of a click: in one worker without roomcast, and
with `sticky`, direct and forwarded. `just bench sticky` runs it. Linux only.
"""

import contextlib
import http.client
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from websockets.sync.client import connect

ROUNDS = 7
# A page has a label, a button and this many further labels.
LINES = (20, 200)
PAGES = 100
CLICKS = 1000
APPLICATION = """
import os
from fastapi import FastAPI
from nicegui import core, ui

@ui.page("/")
def index(lines: int = 0):
    label = ui.label(f"pid {os.getpid()} ")
    ui.button("Add", on_click=lambda: label.set_text(os.urandom(8).hex()))
    for number in range(lines):
        ui.label(f"line {number}")

app = FastAPI()
ui.run_with(app, reconnect_timeout=600, show_welcome_message=False)
if os.environ["STICKY"]:
    import roomcast
    app = roomcast.sticky(app, core.sio)
"""


class Server(NamedTuple):
    port: int
    pid: int


class Route(NamedTuple):
    entrance: Server
    cookie: str
    measured: list[Server]


@contextlib.contextmanager
def serve(folder: str, is_sticky: bool) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        command = [sys.executable, "-m", "uvicorn", "main:app", f"--fd={listener.fileno()}"]
        env = {**os.environ, "STICKY": "1" * is_sticky, "ROOMCAST_CLUSTER": f"bench-{os.getpid()}"}
        with subprocess.Popen([*command, "--log-level=warning"], cwd=folder, env=env, pass_fds=[listener.fileno()]) as process:
            try:
                yield Server(listener.getsockname()[1], process.pid)
            finally:
                process.kill()


def load_pages(route: Route, lines: int, count: int = PAGES) -> tuple[str, str]:
    """Returns the last page, and the cookie that it has set."""
    headers = {"Accept": "text/html", "Cookie": route.cookie}
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", route.entrance.port)) as link:
        for _ in range(count):
            link.request("GET", f"/?lines={lines}", headers=headers)
            response = link.getresponse()
            page = response.read().decode()
    return page, response.getheader("set-cookie", "").partition(";")[0]


def click(route: Route, lines: int) -> None:
    page, _ = load_pages(route, lines, 1)
    [client] = re.findall(r"""client_id['"]: ?['"]([\w-]+)""", page)
    [(button, listener)] = re.findall(r'"(\d+)":{"tag":"q-btn".*?"listener_id":(\d+)', page)
    query = f"client_id={client}&tab_id={uuid.uuid4()}&document_id={uuid.uuid4()}"
    query += "&implicit_handshake=true&EIO=4&transport=websocket"
    url = f"ws://127.0.0.1:{route.entrance.port}/_nicegui_ws/socket.io/?{query}"
    event = {"id": int(button), "client_id": client, "listener_id": int(listener), "args": []}
    with connect(url, additional_headers={"Cookie": route.cookie}, proxy=None) as websocket:
        websocket.recv()
        websocket.send("40")
        websocket.recv()
        for _ in range(CLICKS):
            websocket.send("42" + json.dumps(["event", event]))
            while not str(websocket.recv(30)).startswith('42["update"'):
                pass


def cpu_seconds(servers: list[Server]) -> float:
    threads = (it for server in servers for it in Path(f"/proc/{server.pid}/task").iterdir())
    return sum(int((it / "schedstat").read_text().split()[0]) for it in threads) / 1e9


def measure(routes: dict[str, Route], work: Callable[[Route, int], object], lines: int, count: int) -> str:
    """The routes take turns. The first round warms them up."""
    times: dict[str, list[float]] = {name: [] for name in routes}
    for _ in range(ROUNDS + 1):
        for name, route in routes.items():
            before = cpu_seconds(route.measured)
            work(route, lines)
            times[name].append(1e6 * (cpu_seconds(route.measured) - before) / count)
    rounds = (it[1:] for it in times.values())
    return " | ".join(f"{statistics.median(it):,.0f} ({min(it):,.0f} to {max(it):,.0f})" for it in rounds)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        Path(folder, "main.py").write_text(APPLICATION)
        plain, holder, other = (stack.enter_context(serve(folder, it)) for it in (False, True, True))
        page = ""
        while f"pid {holder.pid} " not in page:
            time.sleep(0.5)
            page, cookie = load_pages(Route(other, "", []), 0, 1)
        routes = {
            "without roomcast": Route(plain, "", [plain]),
            "direct": Route(holder, cookie, [holder]),
            "forwarded": Route(other, cookie, [holder, other]),
        }
        print(f"| CPU time in µs | {' | '.join(routes)} |\n|---|---|---|---|")
        for lines in LINES:
            print(f"| a click and its update, {lines + 2} elements | {measure(routes, click, lines, CLICKS)} |")
            print(f"| a page load, {lines + 2} elements | {measure(routes, load_pages, lines, PAGES)} |")


if __name__ == "__main__":
    main()
