"""Exceptions and the logger."""

import functools
import logging
import time
from collections.abc import Sequence
from typing import Any

from ._native import Error as Error

logger = logging.getLogger("roomcast")
# How often a warning about emits is repeated.
REPEAT_SECONDS = 60
# By text: when it was last logged, and the number of emits since.
_emit_warnings: dict[str, tuple[float, int]] = {}


class StartError(Error):
    """This process cannot join the cluster. The message says what to set."""


class LostError(Error):
    """Some servers have not confirmed all messages, which may still arrive."""

    #: After a server's flush: the ids of those servers. It lists itself if it could not send.
    missing: Sequence[str] = ()


class IncompleteError(Error):
    """Some servers have not responded in time, or their handlers have failed."""

    def __init__(self, missing: list[str], partial: Any) -> None:
        super().__init__(missing, partial)
        #: The ids of those servers.
        self.missing = missing
        #: The result without them.
        self.partial = partial

    def __str__(self) -> str:
        return f"no response from the servers {', '.join(self.missing)}"


@functools.cache
def warn_once(text: str) -> None:
    logger.warning(text)


def warn_of_emit(text: str) -> None:
    """Warns of the first such emit at once, and later with their number."""
    now = time.monotonic()
    logged_at, count = _emit_warnings.get(text, (now - REPEAT_SECONDS, 0))
    if now < logged_at + REPEAT_SECONDS:
        _emit_warnings[text] = (logged_at, count + 1)
        return
    _emit_warnings[text] = (now, 0)
    logger.warning("%s%s", text, f" ({count} more since the last warning)" if count else "")


def forget_warnings() -> None:
    """For a forked child, which may have a log of its own."""
    warn_once.cache_clear()
    _emit_warnings.clear()
