"""What the applications report about their worker."""

import json
import logging
import os
from collections import Counter

import thread_errors
from roomcast import _forwarding, _node

OPTIONS = json.loads(os.environ.get("MANAGER", "{}"))
counts = Counter()


def report(*words):
    # One write, so that the lines of several workers do not mix.
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def on_disconnect(sid):
    counts["disconnects"] += 1
    report("disconnected", sid)


def state(manager):
    running = manager._core.server
    members = json.loads(running.node.native.members()) if running and running.is_ready else []
    return json.dumps({"pid": os.getpid(), "members": members, "counts": counts})


def describe(environ):
    readers = {
        "asgi.scope": lambda scope: scope["client"][0],
        "aiohttp.request": lambda request: request.remote,
        "sanic.request": lambda request: request.ip,
        "tornado.handler": lambda handler: handler.request.remote_ip,
        "REMOTE_ADDR": str,
    }
    address = next(read(environ[key]) for key, read in readers.items() if key in environ)
    return {"pid": os.getpid(), "address": address, "header": environ.get("HTTP_X_NAME"), "cookie": environ.get("HTTP_COOKIE")}


def _count_forwarded(self, session, environ, start_response, forward=_forwarding.Forwarding.forward):
    counts["websocket" if "HTTP_UPGRADE" in environ else "polling"] += 1
    return forward(self, session, environ, start_response)


def _report_batch(self, header, payload, answer=_node.Node._answer):
    if payload.isdigit():
        report("batch of", int(payload), "after", counts["disconnects"], "in", os.getpid())
    answer(self, header, payload)


class _Log(logging.Handler):
    def emit(self, record):
        report("roomcast", record.levelname, self.format(record))


thread_errors.install()
_forwarding.Forwarding.forward = _count_forwarded
_node.Node._answer = _report_batch
logging.getLogger("roomcast").handlers = [_Log()]
logging.getLogger("roomcast").propagate = False
