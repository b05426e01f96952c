"""Aborts the connection of a poll whose client does not read the response.

Most web servers would hold the response, and with WSGI a thread, for as long as the client likes. A
client answers a ping only after a complete response, so its session has ended by the time of the
abort. The rule therefore needs no word from the session, which another server may own.

The abort comes after the writing server's ping interval and ping timeout plus 20 s, by default
65 s. A connection stays open if the system has taken the whole response, or if the web server has
read a further request from it. Hypercorn, Granian, Daphne and uWSGI hide the connection, so nothing
is aborted there. The same holds with HTTP/2, and behind WSGI middleware that collects the response.
"""

import contextlib
import threading
import time
from collections.abc import Iterator

from .._node import Node
from .._private import Environ, Internals
from .._sessions.sessions import LINGER_SECONDS
from .._web.outlet import Outlet
from .._web.responses import outlet_of_response

# The system takes a smaller response at once, so ordinary polls are not tracked.
LARGE_BYTES = 16 << 10


class _Response:
    def __init__(self, outlet: Outlet, deadline: float) -> None:
        self.deadline = deadline
        # The passes over its WSGI body that are in progress.
        self.readers: set[object] = set()
        # Keeps a WSGI server's thread from going on to the next request during an abort.
        self.lock = threading.RLock()
        self._outlet = outlet

    def abort_if_unwritten(self) -> None:
        with self.lock, contextlib.suppress(OSError):  # it has closed already
            if self.readers or self._outlet.is_writing():
                self._outlet.abort()


class _Body(list[bytes]):
    """A WSGI server writes each chunk before it asks for the next one, or for the end."""

    def __init__(self, body: bytes, response: _Response) -> None:
        super().__init__([body])
        self._response = response

    def __iter__(self) -> Iterator[bytes]:
        # gevent and eventlet add up the lengths in a pass of its own.
        reader = object()
        self._response.readers.add(reader)
        try:
            yield from super().__iter__()
        finally:
            with self._response.lock:
                self._response.readers.discard(reader)

    def close(self) -> None:
        with self._response.lock:
            self._response.readers.clear()


class UnreadResponses:
    def __init__(self, node: Node, internals: Internals) -> None:
        # The latest large response on each descriptor, in the order of their deadlines.
        self._responses: dict[int, _Response] = {}
        self._lock = threading.Lock()
        self._internals = internals
        node.tickers.append(self._abort_overdue)

    def watch(self, body: bytes, environ: Environ) -> list[bytes]:
        """Call it before a response is written. Returns the body for a WSGI server."""
        if len(body) < LARGE_BYTES or "sid=" not in environ.get("QUERY_STRING", ""):
            return [body]
        outlet = outlet_of_response(environ)
        if outlet is None:
            return [body]
        eio = self._internals.eio
        seconds = eio.ping_interval + eio.ping_timeout + LINGER_SECONDS
        response = _Response(outlet, time.monotonic() + seconds)
        descriptor = outlet.socket.fileno()
        with self._lock:
            self._responses.pop(descriptor, None)
            self._responses[descriptor] = response
        return _Body(body, response)

    def _abort_overdue(self) -> None:
        while response := self._take_overdue():
            response.abort_if_unwritten()

    def _take_overdue(self) -> _Response | None:
        with self._lock:
            oldest = next(iter(self._responses), None)
            if oldest is None or self._responses[oldest].deadline > time.monotonic():
                return None
            return self._responses.pop(oldest)
