"""Starts `apps/puppet.py`, and calls the methods of its Socket.IO server."""

import itertools
import subprocess
import sys

from apps.puppet import serializer
from harness import PythonClient, serve, until

MODES = {
    "asgi": ["uvicorn", "puppet:app"],
    "threading": ["gunicorn", "puppet:app", "--threads", "100"],
    "gevent": ["gunicorn", "puppet:app", "--worker-class", "gevent"],
}
_numbers = itertools.count()


def unique(prefix):
    return f"{prefix} {next(_numbers)}"


def step(method, *args, **kwargs):
    return [method, args, kwargs]


class Puppet:
    """One worker on its own port. `puppet.emit(...)` is `sio.emit(...)` there."""

    def __init__(self, mode, **env):
        self.server = serve(*MODES[mode], env={"MODE": mode, **env}, wait=False)
        self.serializer = serializer(env.get("SERIALIZER", "default"))
        self.control = None

    def wait(self):
        self.server.wait_until_listening()
        self.control = self.connect("control", namespace="/other")
        return self

    def connect(self, *rooms, namespace="/", **auth):
        auth = {"rooms": rooms, "namespace": namespace, **auth}
        return PythonClient(self.server.url, namespace, self.serializer, transports=["websocket"], auth=auth)

    def do(self, *steps):
        return self.control.call("do", [[method, list(args), kwargs] for method, args, kwargs in steps])

    def __getattr__(self, method):
        return lambda *args, **kwargs: self.do(step(method, *args, **kwargs))[0]

    def settle(self, clients):
        """Waits until clients have all that this server has sent them."""
        end = unique("end")
        for namespace in {client.namespace for client in clients}:
            assert self.emit(end, namespace=namespace) is None
        until(lambda: all(client.received(end) or not client.connected for client in clients), lambda: clients)


def install(folder, *packages):
    """Installs other versions of packages into a folder, for PYTHONPATH."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--disable-pip-version-check"]
    subprocess.run([*pip, "--target", folder, *packages], check=True, timeout=300)
    return folder
