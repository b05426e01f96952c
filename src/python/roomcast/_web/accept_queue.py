"""Closes a port without resetting the connections in its accept queue.

A proxy has already sent requests over them.
"""

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterable
from typing import Any

from .. import _native


def close_port(listeners: Iterable[Any], close: Callable[[], object]) -> list[socket.socket]:
    """`close` closes these non-blocking sockets. Returns the connections that were waiting."""
    copies = []
    # A process without free descriptors could not accept those connections either.
    with contextlib.suppress(OSError):
        for listener in listeners if sys.platform != "win32" else ():
            copies.append(os.dup(listener.fileno()))
    close()
    return [socket.socket(fileno=it) for copy in copies for it in _native.close_listener(copy)]
