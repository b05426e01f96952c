"""Finds the running requests of gevent, eventlet and Werkzeug, which do not list them."""

import gc
from types import FrameType
from typing import Any

from .._patches.frames import first_call
from .._patches.inspections import EVENTLET_REQUEST, GEVENT_REQUEST, WERKZEUG_REQUEST
from .base import current_frames, loaded, stack

# The method that calls the application and writes its response.
HANDLERS = (GEVENT_REQUEST, EVENTLET_REQUEST, WERKZEUG_REQUEST)


class WsgiRequests:
    def __init__(self) -> None:
        self._greenlets: list[Any] = []

    def is_busy(self) -> bool:
        frames = [*current_frames().values(), *(it.gr_frame for it in self._greenlets)]
        if any(map(_has_request, frames)):
            return True
        # The search is slow, so it is repeated only when the known requests have ended.
        if kind := loaded("greenlet", "greenlet"):
            greenlets = (it for it in gc.get_objects() if issubclass(type(it), kind))
            self._greenlets = [it for it in greenlets if _has_request(it.gr_frame)]
        return bool(self._greenlets)


def _has_request(top: FrameType | None) -> bool:
    """A WebSocket does not count."""
    frames = list(stack(top))
    for handler in HANDLERS:
        if request := first_call(handler, frames):
            headers = getattr(request.get("self"), "headers", {})
            return str(headers.get("Upgrade")).lower() != "websocket"
    return False
