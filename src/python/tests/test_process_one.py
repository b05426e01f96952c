"""A web server ends after SIGTERM as process 1 of a container, where Linux discards signals without a handler."""

import os
import shutil
import signal
from pathlib import Path

import pytest
from harness import Process, js_clients, until
from web_servers import EMBEDDED, UNPINNED, complaints, launch

pytestmark = pytest.mark.slow
CONTAINER = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]
NAMES = ["uvicorn", "hypercorn", "granian", "aiohttp", "sanic", "tornado", "threads", "gevent", "uvicorn-worker", *UNPINNED, *EMBEDDED]


@pytest.mark.parametrize(("name", "ending"), [*((name, "unhandled") for name in NAMES), ("aiohttp", "handler"), ("tornado", "handler")])
def test_a_drained_process_ends(name: str, ending: str) -> None:
    if not shutil.which("unshare") or Process(*CONTAINER, "true").wait() != 0:
        pytest.skip("this system cannot create a PID namespace")
    server = launch(name, workers=1, env={"ENDING": ending}, wrapper=CONTAINER)
    # uWSGI with threads has no WebSockets.
    [client] = js_clients(server.url, upgrade=name != "uwsgi")
    until(lambda: name == "uwsgi" or client.transport == "websocket", lambda: client)
    os.kill(int(Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text()), signal.SIGTERM)
    assert server.wait() in (0, 128 + signal.SIGTERM)
    assert f"disconnected {client.sid}" in server.output
    assert complaints(server) == []
