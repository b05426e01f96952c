"""Exceptions and the logger."""

import functools
import logging

from ._native import Error as Error

logger = logging.getLogger("roomcast")


class StartError(Error):
    """This process cannot join the cluster. The message says what to set."""


class LostError(Error):
    """Some servers have not confirmed all messages."""


@functools.cache
def warn_once(text: str) -> None:
    logger.warning(text)
