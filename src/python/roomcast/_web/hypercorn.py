"""Hypercorn. Its workers get no signal: they close their sockets when the parent sets an event."""

import asyncio
import contextlib
import sys
from typing import Any

from .base import Found, Scene, WebServer, descriptors_of

RUN = "hypercorn.asyncio.run"


class Hypercorn(WebServer):
    def find(self, scene: Scene) -> Found | None:
        if frame := scene.frame(RUN, "asyncio_worker", "uvloop_worker"):
            sockets: Any = frame.f_locals.get("sockets")
            return Found(descriptors_of(lambda: sockets.secure_sockets + sockets.insecure_sockets))
        return Found() if RUN in sys.modules and _has_task() else None


def _has_task() -> bool:
    """Whether the application has called `hypercorn.asyncio.serve` on this event loop."""
    with contextlib.suppress(RuntimeError):
        for task in asyncio.all_tasks():
            frame = getattr(task.get_coro(), "cr_frame", None)
            if frame and frame.f_globals.get("__name__", "").startswith("hypercorn."):
                return True
    return False
