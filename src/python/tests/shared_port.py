"""Two workers that share a port and a status address: their start, and a reload with clients at the wrong worker."""

import contextlib
import http.client
import itertools
import re
import signal
from pathlib import Path

from features import verdicts
from harness import JsClient, WebServer, free_port, js_clients, serve, until
from pinned_ports import metric
from released_programs import CHAT_SERVERS, TODAY, environment
from web_servers import has_ended


def wait_for_cluster(server: WebServer) -> None:
    def is_ready() -> bool:
        with contextlib.suppress(OSError):
            return metric(server.status, "ready") == 2
        return False

    until(is_ready, lambda: server.output)


def logged_workers(server: WebServer) -> list[int]:
    wait_for_cluster(server)
    return [int(pid) for pid in re.findall(r"(?:Started server process \[|Booting worker with pid: )(\d+)", server.output)[:2]]


def check_reload(kind: str, package: Path, folder: Path) -> None:
    """Reloads from `package` to today's. The clients lose no message, and no WebSocket is forwarded afterwards."""
    current = folder / "current"
    current.symlink_to(package)
    status = f"127.0.0.1:{free_port()}"
    server = serve(*CHAT_SERVERS[kind], workers=2, env=environment(current, ROOMCAST_STATUS=status))
    server.status = status
    old = logged_workers(server)
    clients: list[JsClient] = []
    confirmed: set[str] = set()
    numbers = map(str, itertools.count())

    def add_clients() -> float:
        options = {"replay": True, "reconnection": True, "reconnectionDelay": 200, "reconnectionDelayMax": 500}
        clients.extend(js_clients(server.url, 8, auth={"user": "Ann"}, **options))
        until(lambda: all(it.transport == "websocket" and verdicts(it, "lobby") for it in clients), lambda: clients)
        return metric(status, "passed_websockets_total")

    def say() -> bool:
        # A worker that ends may close a connection before it has read the request.
        with contextlib.suppress(OSError, http.client.HTTPException):
            server.get(f"/say/{(text := next(numbers))}")
            confirmed.add(text)
        return all(map(has_ended, old))

    until(add_clients, "a WebSocket at the wrong worker")
    current.unlink()
    current.symlink_to(TODAY)
    server.signal(signal.SIGHUP)
    until(say, "the end of the old workers")
    for client in clients:
        until(lambda it=client: it.connected and it.transport == "websocket" and confirmed <= set(it.received("said")), client.__repr__)
        assert len(client.received("said")) == len(set(client.received("said")))
        assert set(verdicts(client, "lobby")) == {None}
    wait_for_cluster(server)
    assert (metric(status, "forwarded_clients"), server.tracebacks) == (0, [])
