"""A server or emitter in the engine: reads its messages, and matches responses to requests."""

import itertools
import json
import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from . import _messages, _native
from ._errors import Error, logger
from ._runtime import Condition, Runtime

Handler = Callable[[Any, bytes], None]
# If a log handler is too slow, the oldest lines are dropped.
MAX_LOG_LINES = 1000
# A client that never acknowledges can end thousands of callbacks in a second.
CALLBACK_WARNING_SECONDS = 1
LEFT = "this process has left the cluster"


class Request:
    """A call whose results come as messages."""

    def __init__(
        self, runtime: Runtime, on_answer: Callable[[_messages.Answer, bytes], None] | None
    ) -> None:
        self.on_answer = on_answer
        # For the acknowledgements of local clients.
        self.callback: Callable[..., object] | None = None
        self.missing: list[str] = []
        self.failures: list[str] = []
        self.error: str | None = None
        self.payload: bytes | None = None
        self.changed = Condition(runtime)

    async def result(self) -> bytes:
        await self.changed.wait_for(lambda: self.payload is not None)
        if self.error is not None:
            raise Error(self.error)
        return self.payload or b""


class Node:
    def __init__(
        self, options: dict[str, object], is_emitter: bool, runtime: type[Runtime]
    ) -> None:
        # Guards rooms, writes and the order of messages. Nothing waits or calls the application
        # while holding it.
        self.lock = threading.RLock()
        self.requests: dict[int, Request] = {}
        self.handlers: dict[str, Handler] = {
            "answer": self._answer,
            "done": self._done,
            "log": self._log,
        }
        self.tickers: list[Callable[[], None]] = []
        self.is_emitter = is_emitter
        self._is_closed = False
        self._warns_at = 0.0
        self._numbers = itertools.count(1)
        self._lines: deque[tuple[int, str, BaseException | None]] = deque(maxlen=MAX_LOG_LINES)
        self._logging = threading.Lock()
        verbose = logger.isEnabledFor(logging.DEBUG)
        text = json.dumps({**options, "variables": _variables(), "verbose": verbose})
        woken, wake = socket.socketpair()
        woken.setblocking(False)
        wake.setblocking(False)
        self.runtime = runtime(woken, self.read, self._tick)
        try:
            self.native = _native.Node(text, is_emitter, wake.detach())
        except Error:
            woken.close()
            raise

    def request(
        self,
        send: Callable[[int], object],
        on_answer: Callable[[_messages.Answer, bytes], None] | None = None,
    ) -> Request:
        with self.lock:
            if self._is_closed:
                raise Error(LEFT)
            number = next(self._numbers)
            send(number)
            request = self.requests[number] = Request(self.runtime, on_answer)
            return request

    async def is_repeated_poll(self, eio_sid: str, token: str) -> bool:
        """Whether the response to the session's previous poll was lost. It can take a second."""
        with self.lock:
            number = next(self._numbers)
            is_repeated = self.native.is_repeated_poll(number, eio_sid, token)
            if is_repeated is not None:
                return is_repeated
            request = self.requests[number] = Request(self.runtime, None)
        try:
            await request.result()
        except Error:
            return True
        return False

    def read(self) -> None:
        """Handles all queued messages."""
        with self.lock:
            piece = self.native.take(True)
            while piece:
                headers, payloads, is_last = piece
                for header, payload in zip(json.loads(headers), payloads, strict=True):
                    try:
                        if handler := self.handlers.get(header["type"]):
                            handler(header, payload)
                    except Exception as error:
                        self.log(
                            logging.ERROR, f"dropped a message of the type {header['type']}", error
                        )
                piece = None if is_last else self.native.take(False)

    def log(self, level: int, text: str, error: BaseException | None = None) -> None:
        """Logs from another task, because a log handler may emit."""
        if logger.isEnabledFor(level):
            self._lines.append((level, text, error))

    def flush_log(self) -> None:
        if not self._logging.acquire(blocking=False):
            return
        try:
            while self._lines:
                level, text, error = self._lines.popleft()
                logger.log(level, "%s", text, exc_info=error)
        finally:
            self._logging.release()

    def close(self) -> None:
        """Ends the pending requests of a node that has stopped, and its reader."""
        with self.lock:
            self._is_closed = True
            self.tickers.clear()
            self.handlers = {"log": self._log, "done": self._done}
            self.read()
            for number in list(self.requests):
                self._done({"answerTo": number, "missing": [], "error": LEFT}, b"")
            self.native.close()
        self.flush_log()

    def _tick(self) -> None:
        async def flush() -> None:
            self.flush_log()

        try:
            if self._lines and not self._logging.locked():
                self.runtime.spawn(flush())
            for ticker in self.tickers.copy():
                ticker()
        except Exception as error:
            self.log(logging.ERROR, "a periodic check has failed", error)

    def _answer(self, header: _messages.Answer, payload: bytes) -> None:
        request = self.requests.get(header["answerTo"])
        if request and request.on_answer and not header["failed"]:
            request.on_answer(header, payload)

    def _done(self, header: _messages.Done, payload: bytes) -> None:
        if request := self.requests.pop(header["answerTo"], None):
            request.missing = header["missing"]
            request.failures = header.get("failures", [])
            if request.callback and request.missing and time.monotonic() >= self._warns_at:
                self._warns_at = time.monotonic() + CALLBACK_WARNING_SECONDS
                servers = ", ".join(request.missing)
                self.log(logging.WARNING, f"an emit's callback lacks the responses of {servers}")
            request.error = header["error"]
            request.payload = payload
            request.changed.notify()

    def _log(self, header: _messages.Log, payload: bytes) -> None:
        self.log(getattr(logging, header["level"]), payload.decode())


def plain(value: object) -> str:
    """A setting as the engine reads it. It is empty if it is blank."""
    return _native.read_text(_well_formed(value))


def _variables() -> dict[str, str]:
    return {_well_formed(name): _well_formed(value) for name, value in os.environ.copy().items()}


def _well_formed(text: object) -> str:
    """A program may have replaced `os.environ`. The engine takes only well-formed text."""
    return str(text).encode(errors="surrogatepass").decode(errors="replace")
