"""The application in INNER, behind middleware that reports each upgrade. The file `hold-STEP` blocks a worker at that step of a pass."""

import functools
import importlib
import json
import os
from collections.abc import Callable
from pathlib import Path

from roomcast import _native
from roomcast._forwarding.passing import Passing
from roomcast._patches.inspections import GUNICORN_GEVENT
from roomcast._web.base import Scene, sigterm_owner

from . import probes

if "SENTRY" in os.environ:
    import sentry_sdk

    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope: object) -> None:
            if event := envelope.get_event():
                probes.report("ERROR in Sentry", event)

    sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=Transport, traces_sample_rate=1.0)

inner = importlib.import_module(os.environ["INNER"].partition(":")[0])


class HeldPassing:
    def __init__(self, native: object) -> None:
        self.expect = native.expect
        self.send = functools.partial(self._call, native.send)
        self.take = functools.partial(self._call, native.take)

    def _call(self, function: Callable, *args: object) -> object:
        hold(f"before-{function.__name__}")
        result = function(*args)
        hold(f"after-{function.__name__}")
        return result


def hold(step: str) -> None:
    file = Path(os.environ["TMPDIR"], f"hold-{step}")
    if file.exists():
        probes.report("held", step)
    while file.exists():
        _native.sleep(10)


def count_connections(*_: object) -> int:
    if uvicorn := sigterm_owner("uvicorn.server", "Server"):
        return len(uvicorn.server_state.connections)
    if gevent := Scene(None).call(GUNICORN_GEVENT):
        return sum(len(server.pool) for server in gevent["servers"])
    return sigterm_owner("gunicorn.workers.base", "Worker").nr_conns


def check_origin(origin: str, environ: dict) -> bool:
    """No other code of an application sees an upgrade on the owner."""
    if "HTTP_UPGRADE" in environ:
        probes.report("checked", json.dumps(probes.describe(environ)))
    return origin != "http://refused.example"


async def asgi(scope: dict, receive: Callable, send: Callable) -> None:
    if scope["type"] == "websocket":
        probes.report("upgrade in", os.getpid())
    wrapped = dict(scope.get("headers", [])).get(b"x-wrap")
    await inner.app(scope, (lambda: receive()) if wrapped == b"receive" else receive, (lambda it: send(it)) if wrapped == b"send" else send)


def wsgi(environ: dict, start_response: Callable) -> object:
    from werkzeug.middleware.proxy_fix import ProxyFix

    if "HTTP_UPGRADE" in environ:
        probes.report("upgrade in", os.getpid())
    return ProxyFix(inner.app)(environ, start_response)


find_native = Passing._native.func
Passing._native.func = lambda self: (native := find_native(self)) and HeldPassing(native)
server = getattr(inner.sio, "server", inner.sio)
server.on("connections", count_connections)
server.eio.cors_allowed_origins = check_origin
app = asgi if server.is_asyncio_based() else wsgi
