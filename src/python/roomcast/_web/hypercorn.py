"""Hypercorn. Its workers get no signal: they close their sockets when the parent sets an event."""

import asyncio
import contextlib
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

from .base import Found, Scene, WebServer, descriptors_of

RUN = "hypercorn.asyncio.run"
DEFAULT_GRACEFUL_SECONDS = 3


class Hypercorn(WebServer):
    def find(self, scene: Scene) -> Found | None:
        if frame := scene.frame(RUN, "asyncio_worker", "uvloop_worker"):
            sockets: Any = frame.f_locals.get("sockets")
            return Found(descriptors_of(lambda: sockets.secure_sockets + sockets.insecure_sockets))
        return Found() if any(_task_frames()) else None

    def graceful_seconds(self, scene: Scene) -> float | None:
        main = scene.frame(RUN, "asyncio_worker", "uvloop_worker")
        seconds = None
        for frame in [main] if main else _task_frames():
            variables = frame.f_locals
            config = variables.get("config") or getattr(variables.get("self"), "config", None)
            if (limit := getattr(config, "graceful_timeout", None)) is not None:
                return float(limit)
            seconds = DEFAULT_GRACEFUL_SECONDS
        return seconds


def _task_frames() -> Iterator[FrameType]:
    """There are some if the application has called `hypercorn.asyncio.serve` on this event loop."""
    with contextlib.suppress(RuntimeError):
        for task in asyncio.all_tasks() if RUN in sys.modules else ():
            frame = getattr(task.get_coro(), "cr_frame", None)
            if frame and frame.f_globals.get("__name__", "").startswith("hypercorn."):
                yield frame
