"""Bounded logs for failure messages."""

import threading
import time
from collections import deque

MAX_ENTRIES = 500


class Tail:
    """The last lines of a text."""

    def __init__(self, limit: int) -> None:
        self._lines: deque[str] = deque(maxlen=limit)
        self._count = 0
        self._lock = threading.Lock()

    def add(self, line: str) -> None:
        with self._lock:
            self._lines.append(line)
            self._count += 1

    def __str__(self) -> str:
        with self._lock:
            dropped = self._count - len(self._lines)
            return "\n".join(
                [f"({dropped} earlier lines are left out)", *self._lines]
                if dropped
                else self._lines
            )


class Trace:
    """The events of the network, the servers and the clients."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._entries = Tail(MAX_ENTRIES)

    def add(self, source: str, text: str) -> None:
        """`source` is the id of a server, or `*` for the test."""
        self._entries.add(f"{time.monotonic() - self._began:9.3f}  {source:3} {text}")

    def __str__(self) -> str:
        return f"What happened, in seconds:\n{self._entries}"
