"""Calls the application's handlers for cluster events and server events, one at a time and in order."""

import dataclasses
import functools
import json
import logging
from collections import deque
from collections.abc import Callable
from typing import Any, Literal

from . import _messages
from ._errors import logger
from ._node import Node
from ._runtime import Task, call

# Further cluster events are dropped while this many events wait. The engine limits the server events among them.
MAX_WAITING = 65_536


@dataclasses.dataclass(frozen=True)
class Member:
    """A server of the cluster, as this server sees it."""

    id: str
    #: Its UDP address.
    address: str
    #: `live`, `suspect`, `unreachable`, `leaving` or `dead`.
    state: str


@dataclasses.dataclass(frozen=True)
class ClusterEvent:
    #: A server has joined or restarted, has a new state, or has left; or messages were lost. Later versions may add types.
    type: Literal["join", "state", "leave", "lost"]
    #: The id of that server. It is this one's if it has dropped messages while it was blocked.
    server: str
    #: For `join`.
    address: str | None = None
    #: For `state`, for example `dead`.
    state: str | None = None
    #: For `lost`: the number of messages, and whether this server was their sender.
    messages: int = 0
    outgoing: bool = False


@dataclasses.dataclass(frozen=True)
class ServerHandler:
    namespace: str
    event: str
    function: Callable[[str, Any], object]


@dataclasses.dataclass
class Handlers:
    """They are registered before the server starts, and outlive it."""

    cluster: list[Callable[[ClusterEvent], object]] = dataclasses.field(default_factory=list)
    server: list[ServerHandler] = dataclasses.field(default_factory=list)


def to_json(data: object) -> str:
    return json.dumps(data, separators=(",", ":"), allow_nan=False, ensure_ascii=False)


def members_of(node: Node) -> list[Member]:
    return [Member(**member) for member in json.loads(node.native.members())]


class Dispatcher:
    def __init__(self, node: Node, handlers: Handlers) -> None:
        self._node = node
        self._handlers = handlers
        self._waiting: deque[Callable[[], Task[None]]] = deque()
        node.handlers["event"] = self._on_cluster_event
        node.handlers["serverEvent"] = self._on_server_event

    def report(self, event: ClusterEvent) -> None:
        if len(self._waiting) >= MAX_WAITING:
            return self._node.log(logging.WARNING, f"dropped a cluster event, because a handler is too slow: {event}")
        for handler in self._handlers.cluster:
            self._queue(functools.partial(call, handler, event))

    def _on_cluster_event(self, header: _messages.Event, _: bytes) -> None:
        details = (header.get("address"), header.get("state"), header.get("messages", 0), header.get("outgoing", False))
        self.report(ClusterEvent(header["event"], header["id"], *details))

    def _on_server_event(self, header: _messages.ServerEvent, data: bytes) -> None:
        async def handle() -> None:
            ack = None
            try:
                ack = to_json(await call(self._handlers.server[header["handler"]].function, header["server"], json.loads(data)))
            finally:
                self._node.native.answer_event(header["event"], ack)

        self._queue(handle)

    def _queue(self, handle: Callable[[], Task[None]]) -> None:
        """Call it with the node's lock."""
        self._waiting.append(handle)
        if len(self._waiting) == 1:
            self._node.runtime.spawn(self._run())

    async def _run(self) -> None:
        while True:
            try:
                await self._waiting[0]()
            except Exception:
                logger.exception("an event handler has failed")
            with self._node.lock:
                self._waiting.popleft()
                if not self._waiting:
                    return
