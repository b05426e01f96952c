"""Warns when requests wait for one of gunicorn's threads, of which gunicorn logs nothing.

A WebSocket keeps its thread, so such a request can wait for as long as the other clients stay.

A low `--worker-connections` is no remedy, because gunicorn often subtracts an ended WebSocket twice
from its count. That option minus `--threads` is also the limit of keep-alive connections.
"""

import contextlib
import logging
import select
import time
from collections.abc import Callable
from typing import Any

from .base import loaded
from .gunicorn import gunicorn

# A burst of short requests is over sooner.
PATIENCE_SECONDS = 2


class ThreadPoolWatch:
    def __init__(self, log: Callable[[int, str], None]) -> None:
        self._log = log
        self._has_warned = False
        self._waiting_since: float | None = None

    def tick(self) -> None:
        kind = loaded("gunicorn.workers.gthread", "ThreadWorker")
        if kind and isinstance(own := gunicorn.worker(), kind):
            # Another version may lack a member, and a shutdown closes the listeners.
            with contextlib.suppress(AttributeError, OSError, ValueError):
                self.check(own, time.monotonic())

    def check(self, own: Any, now: float) -> None:
        shortage = _find_shortage(own) if own.alive else None
        if shortage is None:
            self._waiting_since = None
        elif self._waiting_since is None:
            self._waiting_since = now
        elif now - self._waiting_since >= PATIENCE_SECONDS and not self._has_warned:
            self._has_warned = True
            self._log(
                logging.WARNING,
                f"requests are waiting because this worker has run out of {shortage}. Each "
                "WebSocket or poll occupies a thread, and one worker can get all clients. Set "
                "gunicorn's --threads to twice the clients of all workers together, and "
                '--worker-connections to twice that, or use -k gevent with async_mode="gevent"',
            )


def _find_shortage(own: Any) -> str | None:
    pool = own.tpool
    if len(pool._threads) >= own.cfg.threads and not pool._work_queue.empty():
        return f"threads (--threads {own.cfg.threads})"
    if own.nr_conns >= own.worker_connections and _has_unaccepted(own.sockets):
        return f"connections (--worker-connections {own.worker_connections})"
    return None


def _has_unaccepted(listeners: list[Any]) -> bool:
    return bool(select.select(listeners, [], [], 0)[0])
