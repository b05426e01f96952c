"""Werkzeug, which `flask run` and `socketio.run` use with threads.

Its variables prove nothing: it sets `WERKZEUG_SERVER_FD` without its reloader too, and every child
process inherits them.
"""

import os
import sys
import time
import weakref
from typing import Any

from .._private import Environ
from .base import Found, Scene, WebServer, current_frames, descriptors_of, is_call, leads_to, stack
from .last_requests import finish_requests
from .wsgi_requests import WsgiRequests

SERVING = "werkzeug.serving"


class Werkzeug(WebServer):
    closes_with_asyncio = False

    def __init__(self) -> None:
        # By server and manager, because a job would search at each emit.
        self._serves: weakref.WeakKeyDictionary[object, dict[int, bool]] = (
            weakref.WeakKeyDictionary()
        )

    def find(self, scene: Scene) -> Found | None:
        if SERVING not in sys.modules:
            return None
        starting = scene.frame(SERVING, "run_simple")
        reloads = scene.frame("werkzeug._reloader", "run_with_reloader") or (
            starting and starting.f_locals.get("use_reloader")
        )
        if reloads and os.environ.get("WERKZEUG_RUN_MAIN") != "true":
            return Found([], is_worker=False, is_reloader=True)
        own = scene.frame(SERVING, "serve_forever")
        if server := own.f_locals["self"] if own else self._on_another_thread(scene):
            return Found(descriptors_of(lambda: [server.socket]))
        return Found() if reloads or starting else None

    async def close_ports(self, deadline: float) -> None:
        """The port stays open: the end of its accept loop would end the process."""

        async def sleep(seconds: float) -> None:
            time.sleep(max(seconds, 0))

        if Scene(None).frame(SERVING, "serve_forever") and (requests := WsgiRequests()).is_busy():
            await finish_requests(requests.is_busy, deadline, sleep)

    def local_address(self, environ: Environ) -> Any:
        return environ["werkzeug.socket"].getsockname()

    def _on_another_thread(self, scene: Scene) -> Any:
        """Only a server with the manager's application counts: a job may serve metrics so."""
        frames = (frame for top in current_frames().values() for frame in stack(top))
        for server in [
            it.f_locals["self"] for it in frames if is_call(it, SERVING, "serve_forever")
        ]:
            known = self._serves.setdefault(server, {})
            if id(scene.internals) not in known:
                known[id(scene.internals)] = leads_to(server.app, scene.internals)
            if known[id(scene.internals)]:
                return server
        return None
