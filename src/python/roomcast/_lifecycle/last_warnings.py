"""Saves the last warnings of a process from log handlers that write later.

A fatal signal skips `logging.shutdown`, and a `QueueListener` may stop before roomcast does.
"""

import contextlib
import logging
import logging.handlers
import queue
import sys
import time
from collections import deque
from collections.abc import Iterator

from .._errors import logger

# Warnings count as the last ones for as long as a graceful shutdown can take.
RECENT_SECONDS = 30
MAX_WARNINGS = 100
# The longest wait for a `QueueListener`.
WAIT_SECONDS = 0.5

_warnings: deque[tuple[float, int, str]] = deque(maxlen=MAX_WARNINGS)


def save() -> None:
    """Call it before the process ends. Warnings that may still be queued go to standard error."""
    now = time.monotonic()
    recent = [(level, text) for at, level, text in _warnings.copy() if now < at + RECENT_SECONDS]
    forget()
    unsure: list[int] = []
    for handler in _handlers() if recent else ():
        # A broken handler must not keep the process from ending.
        with contextlib.suppress(Exception):
            handler.flush()
        if isinstance(handler, logging.handlers.QueueHandler) and not _is_written(
            handler.queue, now + WAIT_SECONDS
        ):
            unsure.append(handler.level)
    for level, text in recent:
        if unsure and level >= min(unsure):
            with contextlib.suppress(AttributeError, OSError, ValueError):  # it is closed
                sys.stderr.write(f"roomcast: {text}\n")
                sys.stderr.flush()


def forget() -> None:
    _warnings.clear()


def _note(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.WARNING:
        # Only the text, because a record keeps the frames of its exception alive.
        with contextlib.suppress(Exception):  # the handlers report it
            _warnings.append((time.monotonic(), record.levelno, record.getMessage()))
    return True


def _handlers() -> Iterator[logging.Handler]:
    current: logging.Logger | None = logger
    while current:
        yield from list(current.handlers)
        current = current.parent if current.propagate else None


def _is_written(records: object, deadline: float) -> bool:
    """Waits for the listener. Only a `queue.Queue` tells when that has finished."""
    while not (isinstance(records, queue.Queue) and records.unfinished_tasks == 0):
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.01)
    return True


logger.addFilter(_note)
