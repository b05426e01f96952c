"""A node with its clients, from its start to its stop."""

import json
import logging
import sys
import time
from collections.abc import Callable, Iterator

from .. import _messages, _native
from .._errors import Error, LostError, StartError
from .._events import ClusterEvent, Dispatcher, Handlers, members_of
from .._forwarding.serving import Serving
from .._node import Node, Request
from .._options import Options, with_argument_names
from .._presence import Watches
from .._private import Internals
from .._runtime import Condition, Runtime
from .._seeds import SeedFunction, SeedLookups
from .._sessions.codec import Codec
from .._sessions.connection import STEP_SECONDS
from .._sessions.namespace import Namespaces
from .._writes import Writes
from .._writes.quiet import QuietRooms
from . import process

# How long a worker with state waits for its successor. gunicorn kills it after 30 s.
SUCCESSOR_SECONDS = 20
# Within this time, a worker hears that another one is leaving too.
GOSSIP_SECONDS = 1
# How long a successor has to request the application's state.
STARTUP_SECONDS = 4
POLL_SECONDS = 0.1
# How long an exit waits for the transports of sessions to take their queued messages.
WRITE_SECONDS = 1
# How long a start waits for a server with a seed function to be ready. One that finds no other
# server needs 10 s.
READY_SECONDS = 12


def create_node(
    options: Options, is_emitter: bool, runtime: type[Runtime], **engine: object
) -> Node:
    try:
        return Node({**options.engine, **engine}, is_emitter, runtime)
    except Error as error:
        raise StartError(with_argument_names(str(error), options)) from None


class Running:
    """A server or an emitter. Creating it begins the start."""

    def __init__(
        self, node: Node, codec: Codec, seeds: SeedFunction | None, upload_bytes: int = 0
    ) -> None:
        self.node = node
        self.namespaces = Namespaces(node, codec)
        self.is_ready = False
        # From then on, the engine takes no more messages.
        self.is_draining = False
        self.is_closed = False
        # The number of lost messages at the last flush.
        self.lost = 0
        self._changed = Condition(node.runtime)
        self._lookups = None if seeds is None else SeedLookups(node, seeds)
        self._starting = node.request(lambda id: node.native.start(id, upload_bytes))
        process.drain_at_exit()

    async def started(self) -> None:
        self.node.runtime.enter()
        try:
            await self._starting.result()
        except Error as error:
            raise StartError(str(error)) from None
        if self._lookups:
            self._lookups.begin()

    def is_alone(self) -> bool:
        return len(members_of(self.node)) <= 1

    async def flush(self, timeout: float) -> None:
        """Waits until each message is confirmed, or counted in `lost`."""
        await self.await_confirmations(timeout, is_renewed=False)

    async def await_confirmations(self, timeout: float, *, is_renewed: bool) -> None:
        """With `is_renewed`, the timeout restarts while a server works through the backlog."""
        node = self.node
        node.runtime.enter()
        timeout_ms = int(timeout * 1000)
        lost = await node.request(lambda id: node.native.flush(id, timeout_ms, is_renewed)).result()
        self._note_flush(lost, timeout)

    def _note_flush(self, lost: bytes, timeout: float) -> None:
        self.node.flush_log()
        if not lost:
            raise LostError(
                f"not all servers have confirmed the messages within {timeout} s: they are lost if "
                "this process ends now"
            )
        self.lost = max(self.lost, int(lost))

    async def drain(self) -> None:
        await self.started()
        with self.node.lock:
            self.is_draining = True
        await self.node.request(self.node.native.drain).result()

    def drain_now(self) -> None:
        """Blocks, for a process that exits."""
        with self.node.lock:
            self.is_draining = True
        self.node.native.drain_now()

    async def closed(self) -> None:
        await self._changed.wait_for(lambda: self.is_closed)

    def close(self) -> None:
        self.is_closed = True
        self.node.close()
        self.namespaces.close()
        self._changed.notify()

    def abandon(self) -> None:
        """For a forked child, which lacks the node's threads, and may find its locks held."""
        self.node.runtime.is_closed = True
        _native.never_free(self)


class Losses:
    """Counts the messages that a node has lost from now on."""

    def __init__(self, running: Running) -> None:
        self._running = running
        self._seen = running.lost

    def take(self) -> int:
        """The number of messages that flushes have found lost since the last call."""
        new = self._running.lost - self._seen
        self._seen += new
        return new


class Server(Running):
    def __init__(
        self, node: Node, codec: Codec, internals: Internals, handlers: Handlers, options: Options
    ) -> None:
        writes = Writes(node, options.batch_writes)
        self.serving = Serving(node, internals, writes)
        self.quiet_rooms = QuietRooms(node, writes, internals.is_async, options.yield_on_emit)
        # Whether it stops only to start again with other keys.
        self.is_moving = False
        # Whether roomcast itself closes the web server's ports, which then causes no second end.
        self.is_closing_ports = False
        self._handlers = handlers
        self._events = Dispatcher(node, handlers)
        self._ending_since: float | None = None
        self._turn: Request | None = None
        self._pushes: dict[tuple[str, str], _native.Subscription] = {}
        for number, handler in enumerate(handlers.server):
            node.native.listen(handler.namespace, handler.event, number)
        self._upload_bytes = int(min(internals.eio.max_http_buffer_size, sys.maxsize))
        node.handlers["overflow"] = self._on_overflow
        node.handlers["stale"] = self._on_stale
        super().__init__(node, codec, options.seed_function, self._upload_bytes)
        self._ready_deadline = time.monotonic() + READY_SECONDS
        self.namespaces.internals = internals
        self.namespaces.writes = writes
        self.watches = Watches(self.namespaces)

    async def flush(self, timeout: float) -> None:
        """Waits until the messages so far no longer depend on this server."""
        node = self.node
        node.runtime.enter()
        request = node.request(lambda id: node.native.flush_server(id, int(timeout * 1000)))
        try:
            await request.result()
        except Error as error:
            lost = LostError(str(error))
            lost.missing = request.missing
            raise lost from None

    async def await_seeds(self, is_wanted: Callable[[], bool]) -> bool:
        """With a seed function, the engine's start does not wait for the other servers.

        Returns false if the server was stopped meanwhile.
        """
        if self._lookups is None or self.is_ready:
            return True
        while (
            self.node.native.awaits_cluster()
            and not (self.is_ready or self.is_draining)
            and time.monotonic() < self._ready_deadline
            and is_wanted()
        ):
            await self.node.runtime.sleep(STEP_SECONDS)
        return self.is_ready or not self.is_draining

    def begin_serving(self, pushes: dict[tuple[str, str], dict[str, object]]) -> None:
        """Call it once, after the start, with the node's lock."""
        self.namespaces.open("/")
        self.serving.sessions.rebalancing.join_pool()
        for (path, event), push in pushes.items():
            self.push(path, event, push)
        if warning := self.node.native.upload_warning(self._upload_bytes):
            self.node.log(logging.WARNING, warning)

    def push(self, path: str, event: str, push: dict[str, object]) -> None:
        """Pushes presence lists, instead of any earlier ones with this event name."""
        options = json.dumps({**push, "isBinary": self.namespaces.codec.is_binary})
        self._pushes[path, event] = self.node.native.cluster(path).push(options)

    async def release_clients(self) -> None:
        self._begin_ending()
        self.node.runtime.enter()
        await self.serving.release_clients()

    async def finish_forwarding(self) -> None:
        """For an exit without a graceful shutdown. The drain covers only the engine's data, and no
        greenlet runs during it.
        """
        sessions, lasting = self.serving.sessions.by_id, self.serving.forwarding.lasting
        relayed = {it: it.connection for it in lasting.copy() if it.connection}
        for exchange in relayed:
            exchange.hang_up()
        deadline = time.monotonic() + WRITE_SECONDS
        is_busy = bool(sessions or lasting) and not self.is_alone()
        while is_busy:
            is_busy = any(it in lasting and relayed[it].is_hanging_up for it in relayed) or (
                time.monotonic() < deadline
                and any(it.held or it.socket.is_busy() for it in sessions.copy().values())
            )
            # The last step is for the messages that transports have just taken.
            await self.node.runtime.sleep(STEP_SECONDS)

    def has_turn_to_recycle(self) -> bool:
        """Asks for the turn at the first call."""
        settle_ms = 1000 * (STARTUP_SECONDS if self._handlers.server else GOSSIP_SECONDS)
        native = self.node.native
        self._turn = self._turn or self.node.request(
            lambda id: native.take_turn_to_recycle(id, settle_ms)
        )
        return self._turn.payload is not None

    def pauses_for_successor(self) -> Iterator[float]:
        """A reload can end all old workers before a new one can take their state over."""
        if not self.is_ready or self.is_draining or not process.may_have_successor():
            return
        deadline = self._begin_ending() + SUCCESSOR_SECONDS
        self.node.request(lambda id: self.node.native.leave(id, 0))
        end = time.monotonic() + GOSSIP_SECONDS
        while time.monotonic() < min(end, deadline) and process.may_have_successor():
            yield POLL_SECONDS
            if not any(member.state == "live" for member in members_of(self.node)[1:]):
                end = time.monotonic() + STARTUP_SECONDS

    def close(self) -> None:
        if self.is_ready:
            self.serving.forwarding.end_all()
        self._pushes.clear()
        super().close()

    def _begin_ending(self) -> float:
        self._ending_since = self._ending_since or time.monotonic()
        return self._ending_since

    def _on_stale(self, _: object, __: bytes) -> None:
        """Clients may have missed messages."""
        namespaces = list(self.namespaces.by_path.values())
        self.serving.sessions.rebalancing.mark_stale(
            client.eio_sid
            for namespace in namespaces
            for client in namespace.by_sid.values()
            if not namespace.native.has_replay(client.number)
        )

    def _on_overflow(self, header: _messages.Overflow, _: bytes) -> None:
        self.node.log(logging.WARNING, overflow_warning(header))
        for own in members_of(self.node)[:1]:
            self._events.report(ClusterEvent("lost", own.id, messages=header["lost"]))


def overflow_warning(header: _messages.Overflow) -> str:
    return f"lost {header['lost']} messages while this worker was blocked: see ROOMCAST_QUEUE_BYTES"
