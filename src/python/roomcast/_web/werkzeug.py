"""Werkzeug, which `flask run` and `socketio.run` use with threads.

Its variables prove nothing: it sets `WERKZEUG_SERVER_FD` without its reloader too, and every child
process inherits them.
"""

import os
import sys
from typing import Any

from .._private import Environ
from .base import Found, Scene, WebServer, descriptors_of, is_call, stack

SERVING = "werkzeug.serving"
# The attributes in which middleware keeps the application that it wraps.
INNER = ("engineio_app", "wsgi_app", "app")
MAX_DEPTH = 16


class Werkzeug(WebServer):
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
        if server := own.f_locals["self"] if own else _on_another_thread(scene):
            return Found(descriptors_of(lambda: [server.socket]))
        return Found() if reloads or starting else None

    def local_address(self, environ: Environ) -> Any:
        return environ["werkzeug.socket"].getsockname()


def _on_another_thread(scene: Scene) -> Any:
    """Only a server with the manager's application counts: a job may serve metrics like this."""
    for top in sys._current_frames().values():
        for frame in stack(top):
            if is_call(frame, SERVING, "serve_forever") and scene.internals:
                app = server = frame.f_locals["self"]
                for _ in range(MAX_DEPTH):
                    app = next(filter(None, (getattr(app, name, None) for name in INNER)), None)
                    if app is scene.internals.server:
                        return server
    return None
