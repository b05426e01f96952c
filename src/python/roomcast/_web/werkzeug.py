"""Werkzeug, which `flask run` and `socketio.run` use with threads.

Its variables prove nothing: it sets `WERKZEUG_SERVER_FD` without its reloader too, and every child
process inherits them.
"""

import os
import sys
import time
import weakref
from typing import Any

from .._patches.frames import calls
from .._patches.inspections import WERKZEUG_RELOADER, WERKZEUG_RUN, WERKZEUG_SERVE
from .._private import Environ
from .base import Found, Scene, WebServer, current_frames, descriptors_of, leads_to, stack
from .last_requests import finish_requests
from .wsgi_requests import WsgiRequests


class Werkzeug(WebServer):
    closes_with_asyncio = False

    def __init__(self) -> None:
        # By server and manager, because a job would search at each emit.
        self._serves: weakref.WeakKeyDictionary[object, dict[int, bool]] = (
            weakref.WeakKeyDictionary()
        )

    def find(self, scene: Scene) -> Found | None:
        if WERKZEUG_SERVE.module not in sys.modules:
            return None
        starting = scene.call(WERKZEUG_RUN)
        reloads = scene.call(WERKZEUG_RELOADER) or (starting and starting.get("use_reloader"))
        if reloads and os.environ.get("WERKZEUG_RUN_MAIN") != "true":
            return Found([], is_worker=False, is_reloader=True)
        own = scene.call(WERKZEUG_SERVE)
        if server := own.get("self") if own else self._on_another_thread(scene):
            return Found(descriptors_of(lambda: [server.socket]))
        return Found() if reloads or starting else None

    async def close_ports(self, deadline: float) -> None:
        """The port stays open: the end of its accept loop would end the process."""

        async def sleep(seconds: float) -> None:
            time.sleep(max(seconds, 0))

        if Scene(None).call(WERKZEUG_SERVE) and (requests := WsgiRequests()).is_busy():
            await finish_requests(requests.is_busy, deadline, sleep)

    def local_address(self, environ: Environ) -> Any:
        return environ["werkzeug.socket"].getsockname()

    def _on_another_thread(self, scene: Scene) -> Any:
        """Only a server with the manager's application counts: a job may serve metrics so."""
        frames = (frame for top in current_frames().values() for frame in stack(top))
        for server in filter(None, [it.get("self") for it in calls(WERKZEUG_SERVE, frames)]):
            known = self._serves.setdefault(server, {})
            if id(scene.internals) not in known:
                known[id(scene.internals)] = leads_to(server.app, scene.internals)
            if known[id(scene.internals)]:
                return server
        return None
