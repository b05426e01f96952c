"""The sockets on which this process accepts connections, apart from roomcast's own."""

import contextlib
import os
from collections.abc import Iterable
from typing import NamedTuple

from . import _native
from ._lifecycle import Addresses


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
