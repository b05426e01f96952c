"""Exceptions and the logger."""

import contextlib
import functools
import logging
import re
import time
from collections.abc import Sequence
from typing import Any

from ._native import Error as Error

logger = logging.getLogger("roomcast")
# How often a warning about emits or requests is repeated.
REPEAT_SECONDS = 60
# Control characters, line separators and bidirectional marks.
_SPECIAL = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
# By text: when it was last logged, and the number of emits since.
_emit_warnings: dict[str, tuple[float, int]] = {}


class StartError(Error):
    """This process cannot join the cluster. The message names the wrong or missing setting.

    When uvicorn or gunicorn starts, this error ends the whole service. If a reload could be the
    cause, as with a UDP port in use, the worker first retries for 45 s, or under gunicorn for its
    graceful timeout plus 15 s. Under other web servers, each request that needs the cluster fails
    with it.

    It is also raised if the installed python-socketio or python-engineio is not supported.

    Example:
        ```python
        try:
            roomcast.Manager(write_only=True, secret="short").start()
        except roomcast.StartError as error:
            print(error)
        ```
    """


class LostError(Error):
    """A flush has failed: some servers have not confirmed all messages, which may still arrive.

    Example:
        ```python
        try:
            await manager.flush()
        except roomcast.LostError as error:
            print("not confirmed by", error.missing)
        ```
    """

    missing: Sequence[str] = ()
    """The ids of those servers, including this server if it could not send or is fenced.

    The error's message has the reason for each. Empty in a job.
    """


class IncompleteError(Error):
    """Some servers have not responded in time, were busy, or have failed.

    `count`, `clients` and `call_servers` raise it.

    Example:
        ```python
        try:
            count = await manager.count("lobby")
        except roomcast.IncompleteError as error:
            count = error.partial
        ```
    """

    _failures: Sequence[str] = ()

    def __init__(self, missing: list[str], partial: Any) -> None:
        """Stores the outcome of a request.

        Args:
            missing: The ids of the servers that did not respond, or whose handler failed.
            partial: The result without those servers.
        """
        super().__init__(missing, partial)
        self.missing: list[str] = missing
        """The ids of the servers that did not respond, or whose handler failed."""
        self.partial: Any = partial
        """The result without those servers, of the type that the method returns."""

    def __str__(self) -> str:
        return "; ".join([f"no result from the servers {', '.join(self.missing)}", *self._failures])


def _escape(record: logging.LogRecord) -> bool:
    """Clients choose names that a line quotes. Their text must neither begin a line of its own, nor
    steer a terminal.
    """
    with contextlib.suppress(Exception):  # the handlers report it
        text, count = _SPECIAL.subn(lambda it: f"\\u{ord(it[0]):04x}", record.getMessage())
        if count:
            record.msg, record.args = text, ()
    return True


logger.addFilter(_escape)


@functools.cache
def warn_once(text: str) -> None:
    logger.warning(text)


def warn_of_emit(text: str) -> None:
    """Warns of the first such emit or request at once, and later with their number."""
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
