"""Finds the running requests of gevent, eventlet and Werkzeug, which do not list them."""

import gc
from types import FrameType
from typing import Any

from .base import current_frames, is_call, loaded, stack

# The method that calls the application and writes its response.
HANDLERS = {
    "gevent.pywsgi": "handle_one_response",
    "eventlet.wsgi": "handle_one_response",
    "werkzeug.serving": "run_wsgi",
}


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
    for frame in stack(top):
        if any(is_call(frame, *handler) for handler in HANDLERS.items()):
            headers = getattr(frame.f_locals.get("self"), "headers", {})
            return str(headers.get("Upgrade")).lower() != "websocket"
    return False
