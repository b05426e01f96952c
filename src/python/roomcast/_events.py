"""Calls the application's handlers for cluster events and server events, one at a time and in
order.
"""

import contextvars
import dataclasses
import functools
import json
import logging
from collections import deque
from collections.abc import Callable
from typing import Any, Literal

from . import _messages, _native
from ._errors import Error, logger
from ._messages import MemberState
from ._node import LEFT, Node
from ._runtime import Task, call

# Further cluster events are dropped while this many wait. The engine limits the server events.
MAX_WAITING = 65_536

# Set in the handler of a server event, whose joins count from the event.
join_window: contextvars.ContextVar[_native.JoinWindow | None] = contextvars.ContextVar(
    "roomcast_join_window", default=None
)


@dataclasses.dataclass(frozen=True)
class Member:
    """A server of the cluster, as this server sees it. `members` returns these.

    Example:
        ```python
        for member in manager.members():
            print(member.id, member.address, member.state)
        ```
    """

    id: str
    """Its server id."""
    address: str
    """Its UDP address, as `ip:port`."""
    state: MemberState
    """`live`, `suspect`, `unreachable`, `leaving` or `dead`."""


@dataclasses.dataclass(frozen=True)
class ClusterEvent:
    """A change in the cluster, for the handlers of `on_cluster_event`.

    Example:
        ```python
        @manager.on_cluster_event
        def on_cluster_event(event: roomcast.ClusterEvent) -> None:
            if event.type == "state" and event.state == "dead":
                print(event.server, "is gone")
        ```
    """

    type: Literal["join", "state", "leave", "lost"]
    """The kind of event. Later versions may add types.

    - `join`: a server has joined or restarted.
    - `state`: a server has a new state.
    - `leave`: a server has been removed from the members.
    - `lost`: messages to or from a server are permanently lost.
    """
    server: str
    """That server's id, or this server's own id if it dropped messages while it was blocked."""
    address: str | None = None
    """For `join`, the server's UDP address."""
    state: MemberState | None = None
    """For `state`, the new state. Every server that leaves becomes `dead`, also in a shutdown."""
    messages: int = 0
    """For `lost`, the number of messages."""
    outgoing: bool = False
    """For `lost`, whether this server was their sender."""


@dataclasses.dataclass(frozen=True)
class ServerHandler:
    namespace: str
    event: str
    function: Callable[[str, Any], object]


@dataclasses.dataclass
class Handlers:
    """The application's handlers, which outlive the server."""

    cluster: list[Callable[[ClusterEvent], object]] = dataclasses.field(default_factory=list)
    server: list[ServerHandler] = dataclasses.field(default_factory=list)


def to_json(data: object) -> str:
    try:
        return json.dumps(data, separators=(",", ":"), allow_nan=False, ensure_ascii=False)
    except RecursionError:
        raise Error("the data has too many levels of lists and dicts") from None


def from_json(text: bytes) -> Any:
    """Reads the values of other servers. An integer beyond Python's digit limit becomes a float."""
    try:
        return json.loads(text)
    except ValueError:
        return json.loads(text, parse_int=_integer)


def _integer(digits: str) -> int | float:
    try:
        return int(digits)
    except ValueError:
        return float(digits)


def members_of(node: Node) -> list[Member]:
    return [Member(**member) for member in json.loads(node.native.members())]


class InOrder:
    """Runs handlers one at a time."""

    def __init__(self, node: Node) -> None:
        self.waiting: deque[Callable[[], Task[None]]] = deque()
        self._node = node

    def add(self, handle: Callable[[], Task[None]]) -> None:
        """The caller must hold the node's lock."""
        self.waiting.append(handle)
        if len(self.waiting) == 1:
            self._node.runtime.spawn(self._run())

    async def _run(self) -> None:
        while True:
            try:
                await self.waiting[0]()
            except Exception as error:
                if error.args == (LEFT,):
                    logger.warning("an event handler could not finish: %s", error)
                else:
                    logger.exception("an event handler has failed")
            except BaseException:
                # A cancellation or a timeout of gevent ends this task.
                if self._advance():
                    self._node.runtime.spawn(self._run())
                raise
            if not self._advance():
                return

    def _advance(self) -> bool:
        with self._node.lock:
            self.waiting.popleft()
            return bool(self.waiting)


class Dispatcher:
    def __init__(self, node: Node, handlers: Handlers) -> None:
        self._node = node
        self._handlers = handlers
        # Apart, so that two servers can call each other when they meet.
        self._cluster_events = InOrder(node)
        self._server_events = InOrder(node)
        node.handlers["event"] = self._on_cluster_event
        node.handlers["serverEvent"] = self._on_server_event

    def report(self, event: ClusterEvent) -> None:
        if len(self._cluster_events.waiting) >= MAX_WAITING:
            return self._node.log(
                logging.WARNING, f"dropped a cluster event, because a handler is too slow: {event}"
            )
        for handler in self._handlers.cluster:
            self._cluster_events.add(functools.partial(call, handler, event))

    def _on_cluster_event(self, header: _messages.Event, _: bytes) -> None:
        details = (
            header.get("address"),
            header.get("state"),
            header.get("messages", 0),
            header.get("outgoing", False),
        )
        self.report(ClusterEvent(header["event"], header["id"], *details))

    def _on_server_event(self, header: _messages.ServerEvent, data: bytes) -> None:
        await_callbacks = self._node.runtime.earlier_tasks()

        async def handle() -> None:
            await await_callbacks()
            ack = None
            join_window.set(self._node.native.begin_event(header["event"]))
            try:
                ack = to_json(
                    await call(
                        self._handlers.server[header["handler"]].function,
                        header["server"],
                        from_json(data),
                    )
                )
            finally:
                self._node.native.answer_event(header["event"], ack)

        self._server_events.add(handle)
