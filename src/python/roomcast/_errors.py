"""Exceptions and the logger."""

import functools
import logging
from typing import Any

from ._native import Error as Error

logger = logging.getLogger("roomcast")


class StartError(Error):
    """This process cannot join the cluster. The message says what to set."""


class SettingError(StartError):
    """A setting is invalid, so another attempt would fail too."""


class LostError(Error):
    """Some servers have not confirmed all messages."""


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
