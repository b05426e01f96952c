"""Starts the applications in `apps/web`, and reaches a chosen worker behind their shared port."""

import contextlib
import http.client
import itertools
import json
import os
import re
import secrets
import socket
from pathlib import Path

import pytest
import websocket
from harness import DEADLINE_SECONDS, Process, at_end, serve, until

# A test keeps connections to chosen workers, so no web server may close idle ones.
UVICORN = ["--timeout-keep-alive", "300", "--ws-ping-interval", "300"]
GUNICORN = ["--keep-alive", "300", "--graceful-timeout", "120"]
THREADS = ["gunicorn", "web.with_flask:app", *GUNICORN, "--threads", "250"]
GEVENT = ["gunicorn", "web.with_flask:app", *GUNICORN, "--worker-class", "gevent"]
UVICORN_WORKER = ["gunicorn", "web.plain_asgi:app", *GUNICORN, "--worker-class", "uvicorn_worker.UvicornWorker"]
SETUPS = {
    "uvicorn": ["uvicorn", "web.plain_asgi:app", *UVICORN],
    "fastapi": ["uvicorn", "web.with_fastapi:app", *UVICORN],
    "django": ["uvicorn", "web.with_django:app", *UVICORN],
    "hypercorn": ["hypercorn", "web.plain_asgi:app", *GUNICORN],
    "granian": ["granian", "web.plain_asgi:app"],
    "aiohttp": ["script", "web.with_aiohttp"],
    "sanic": ["script", "web.with_sanic"],
    "tornado": ["script", "web.with_tornado"],
    "threads": THREADS,
    "threads-preload": [*THREADS, "--preload"],
    "gevent": GEVENT,
    "gevent-preload": [*GEVENT, "--preload"],
    "uvicorn-worker": UVICORN_WORKER,
    "uvicorn-worker-preload": [*UVICORN_WORKER, "--preload"],
}
# These have one process, or close each connection, so no test can pin a client to one of their workers.
UNPINNED = {
    "daphne": ["daphne", "web.plain_asgi:app"],
    "uwsgi": ["uwsgi", "web.with_flask:app", "--threads", "20"],
    "flask-run": ["flask", "web.with_flask"],
    "werkzeug": ["script", "web.with_flask"],
    "gevent-run": ["script", "web.with_flask"],
    "eventlet-run": ["script", "web.with_eventlet"],
}
# Behind middleware that wraps both `receive` and `send`.
TRACED = {
    "fastapi-traced": ["uvicorn", "web.with_fastapi:traced", *UVICORN],
    "granian-traced": ["granian", "web.with_fastapi:traced"],
}
EMBEDDED = {f"{name}-embedded": ["script", "web.embedded", name] for name in ["hypercorn", "sanic"]}
# Further ways to run uWSGI, which differ in their shutdown.
UWSGI = {
    "uwsgi-lazy": [*UNPINNED["uwsgi"], "--lazy-apps", "--thunder-lock"],
    "uwsgi-hook": [*UNPINNED["uwsgi"], "--hook-master-start", "unix_signal:15 gracefully_kill_them_all"],
    "uwsgi-skip-atexit": [*UNPINNED["uwsgi"], "--skip-atexit"],
    "uwsgi-gevent": ["uwsgi", "web.with_flask:app", "--gevent", "200", "--gevent-early-monkey-patch"],
}


def slow(*names):
    return [pytest.param(name, marks=pytest.mark.slow) for name in names]


def launch(name, *args, workers, env=None, wait=True, wrapper=(), **options):
    """Starts one of `SETUPS`, `UNPINNED`, `TRACED`, `EMBEDDED` or `UWSGI`. `options` are the manager's."""
    env = {"ASYNC_MODE": "gevent" if "gevent" in name else "threading", "MANAGER": json.dumps(options), **(env or {})}
    return serve(*(SETUPS | UNPINNED | TRACED | EMBEDDED | UWSGI)[name], *args, workers=workers, env=env, wait=wait, wrapper=wrapper)


def start(name, *args, workers, **options):
    """Also waits until all workers respond."""
    server = launch(name, *args, workers=workers, **options)
    server.pids = sorted(find_workers(server, workers))
    return server


def find_workers(server, count, without=()):
    found = set()

    def has_all():
        for link in _links(server):
            found.add(link.pid)
            link.close()
        return len(found.difference(without)) >= count

    until(has_all, lambda: f"{count} workers, beyond {found}")
    return found.difference(without)


def link_to(server, pid, source="127.0.0.1"):
    """A connection that this worker has accepted."""

    def find():
        links = _links(server, source)
        found = next((link for link in links if link.pid == pid), None)
        for link in links:
            if link is not found:
                link.close()
        return found

    link = until(find, f"a connection to the worker {pid}")
    if "web.uwsgi" in server.name:
        # It has closed the connection without saying so. The next request opens one to any worker.
        link.close()
    at_end(link.close)
    return link


def ask(server, pid, action="state", text="-"):
    with contextlib.closing(link_to(server, pid)) as link:
        return link.ask(action, text)


def finish_request(name):
    Path(os.environ["TMPDIR"], name).touch()


def begin_request(server, pid):
    """Starts a request that emits its own name after `finish_request`."""
    name = secrets.token_hex(4)
    link = link_to(server, pid)
    link.request("GET", f"/app/later/{name}")
    server.wait_for(f"waiting for {name}")
    return name, link


def has_ended(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "Z"
    return True


def make_certificate(folder):
    key, certificate = folder / "key.pem", folder / "certificate.pem"
    request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1"]
    assert Process("openssl", *request, "-keyout", key, "-out", certificate).wait() == 0
    return key, certificate


def complaints(server):
    """Warnings and errors of roomcast, and exceptions of any origin."""
    return re.findall(r"^(?:roomcast (?:WARNING|ERROR)|.*never (?:awaited|retrieved)).*", server.output, re.MULTILINE) + server.tracebacks


def _links(server, source="127.0.0.1"):
    # One connection at a time would mostly reach the same worker.
    links = [Link("127.0.0.1", server.port, DEADLINE_SECONDS, (source, 0)) for _ in range(4)]
    for link in links:
        link.request("GET", "/app/state/-")
    for link in links:
        link.pid = json.load(link.getresponse())["pid"]
    return links


class Link(http.client.HTTPConnection):
    def fetch(self, method, path, body=None, headers=None):
        self.request(method, path, body, headers or {})
        response = self.getresponse()
        response.text = response.read().decode()
        return response

    def ask(self, action="state", text="-"):
        return json.loads(self.fetch("GET", f"/app/{action}/{text}").text)


class PinnedClient:
    """A minimal client, whose handshake goes to the worker `owner` and all other requests to `via`. It reads only when told to."""

    def __init__(self, server, owner, via, transport, headers=None, source="127.0.0.1"):
        self.headers = headers or {}
        self.websocket = None
        self._packets = []
        self._tokens = itertools.count()
        self.path = "/socket.io/?EIO=4&transport=polling"
        self.link = link_to(server, owner, source)
        self.session = json.loads(self.request("GET").text[1:])["sid"]
        self.path += f"&sid={self.session}"
        if via != owner:
            self.link.close()
            self.link = link_to(server, via, source)
        # The kernel would otherwise take megabytes for a client that does not read.
        self.link.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
        self.send("40")
        self.sid = json.loads(self.receive()[2:])["sid"]
        if transport == "websocket":
            url = f"ws://127.0.0.1:{server.port}{self.path.replace('polling', 'websocket')}"
            self.websocket = websocket.create_connection(url, socket=self.link.sock, header=self.headers, skip_utf8_validation=True)
            self.send("2probe")
            assert self.receive() == "3probe"
            self.send("5")

    def request(self, method, body=None, **headers):
        return self.link.fetch(method, f"{self.path}&t={next(self._tokens)}", body, {**self.headers, **headers})

    def send(self, packet):
        if self.websocket:
            self.websocket.send(packet)
        else:
            assert self.request("POST", packet.encode()).status == 200

    def receive(self):
        """The next packet, or `None` once the server has ended the session."""
        while not self._packets:
            try:
                if self.websocket:
                    text = self.websocket.recv()
                else:
                    response = self.request("GET")
                    text = response.status == 200 and response.text
            except (websocket.WebSocketConnectionClosedException, ConnectionError):
                return None
            if not text:
                return None
            self._packets = [packet for packet in text.split("\x1e") if packet != "6"]
        return self._packets.pop(0)

    def said(self):
        return json.loads(self.receive()[2:])[1]

    def call(self, event):
        self.send(f'421["{event}"]')
        return json.loads(self.receive().removeprefix("431"))[0]

    def close(self):
        self.send("1")
        self.link.close()
