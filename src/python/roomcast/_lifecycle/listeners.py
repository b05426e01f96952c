"""The sockets on which this process accepts connections, apart from roomcast's own."""

import contextlib
import os
from collections.abc import Callable, Iterable
from typing import NamedTuple

from .. import _native
from . import Addresses

# The limit of the cache of ports and paths on which requests have arrived.
MAX_LOCALS = 64


class Listener(NamedTuple):
    descriptor: int
    #: `ip:port`, an absolute path, or `@` and an abstract name.
    address: str
    #: Some web servers bind early, and listen once the application has started.
    is_listening: bool

    def is_at(self, local: int | str) -> bool:
        """Whether it has this port or path."""
        if isinstance(local, int):
            return self.address.endswith(f":{local}")
        return self.address == os.path.abspath(local)

    def is_polled(self) -> bool:
        """Whether an event loop can be serving it. Helper threads, as for metrics, block."""
        with contextlib.suppress(OSError):
            return not os.get_blocking(self.descriptor)
        return False


class Tracker:
    """The listeners of one manager's web server. Call `add` and `refresh` with its lock."""

    def __init__(self) -> None:
        #: Those of the running server.
        self.known: list[Listener] = []
        # Those on which the last new request has arrived. They outlast a move.
        self._requested: list[Listener] = []
        self._locals: set[int | str | None] = set()

    @property
    def listening(self) -> Addresses:
        return listening(self.known)

    def with_requested(self, found: list[Listener]) -> list[Listener]:
        """The sockets of requests count even if their web server is not the one that was found."""
        return list({*found, *refresh(self._requested)})

    def has_looked_up(self, local: int | str | None) -> bool:
        return local in self._locals or len(self._locals) >= MAX_LOCALS

    def look_up(
        self, local: int | str | None, find_all: Callable[[], list[Listener]]
    ) -> list[Listener]:
        """Those that may have accepted a request on this port or path."""
        self._locals.add(local)
        if local is None:
            return find_all()
        found = [listener for listener in scan() if listener.is_at(local)]
        self._requested = found or self._requested
        return found

    def add(self, found: list[Listener]) -> None:
        self.known = list({*self.known, *found})

    def refresh(self) -> None:
        self.known = refresh(self.known)

    def reset(self, keeps_requested: bool) -> None:
        self.known = []
        self._locals = set()
        if not keeps_requested:
            self._requested = []


def scan(descriptors: Iterable[int] | None = None) -> list[Listener]:
    """The listeners among these descriptors, or else among all."""
    among = None if descriptors is None else list(descriptors)
    return [Listener(*found) for found in _native.listeners(among)]


def bound(listeners: Iterable[Listener]) -> Addresses:
    return frozenset(listener.address for listener in listeners)


def listening(listeners: Iterable[Listener]) -> Addresses:
    return bound(listener for listener in listeners if listener.is_listening)


def refresh(listeners: list[Listener]) -> list[Listener]:
    """Those that are still open. A web server may move its socket to another descriptor."""
    known = bound(listeners)
    found = scan(listener.descriptor for listener in listeners)
    return found if bound(found) == known else [it for it in scan() if it.address in known]
