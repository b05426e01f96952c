"""Engine.IO sessions: tells the engine how far each client is behind, and closes them."""

import asyncio
import contextlib
import contextvars
import math
import time
from collections.abc import Iterable, Iterator
from typing import Any

from engineio.exceptions import QueueEmpty
from engineio.packet import NOOP, Packet

from .. import _messages, _native
from .._errors import warn_once
from .._lifecycle.shutdown_times import drain_seconds
from .._node import Node
from .._private import EngineSocket, Internals
from .._runtime import call, current_task, enter_context
from .._writes import Writes
from .._writes.frame import Frame, Ping
from .._writes.queued import MIN_PACKETS, QueuedPackets
from .._writes.read_pings import MOST_BYTES, ReadPings
from .._writes.slow_paths import POLLING, UPGRADE_SECONDS, wrapped_by
from .connection import STEP_SECONDS, Connection
from .handlers import RunningHandlers
from .rebalancing import Rebalancing

# How long a WebSocket may outlast its session, to write the last messages.
LINGER_SECONDS = 20
_PING = Ping()


class Session:
    def __init__(self, node: Node, internals: Internals, writes: Writes, eio_sid: str) -> None:
        self.socket = EngineSocket(internals, eio_sid, self._poll)
        self.socket.limit_batch_bytes(MOST_BYTES)
        self.backlog: _native.Backlog | None = node.native.backlog(eio_sid)
        self.connection: Connection | None = None
        self._runtime = node.runtime
        self._internals = internals
        # What middleware has set for the handshake. Forwarded requests do not pass it here.
        self._context = contextvars.copy_context()
        # Whether it takes no more messages.
        self.is_closed = False
        # The packets that a WebSocket is writing, and the size of the transport's last batch.
        self._batch: list[Any] = []
        self._batch_bytes = 0
        self._is_polled = False
        self._is_discarded = False
        self._read_pings: ReadPings | None = None
        # The messages of this turn: see `_writes`. They are newer than all in the queue.
        self.held: list[Frame] = []
        self.has_wire = False
        self._seeks_wire = writes.is_batching
        # Whether the WebSocket's writer has written all that was ever queued. An empty queue is no
        # proof, because the writer resumes some turns after it has taken a packet.
        self._is_idle = False
        # Whether the transport has yet to take a message that `enqueue` has queued.
        self._has_queued = False
        self._upgrades_until = time.monotonic() + UPGRADE_SECONDS
        self._writes = writes
        self._lock = node.lock

    def expect_replay(self) -> None:
        self._read_pings = self._read_pings or ReadPings(self.socket)

    def enter_context(self) -> None:
        """For a task of roomcast's own that calls the application's handlers.

        They get the context variables of the handshake, even if middleware has closed their values.
        """
        enter_context(self._context)

    def write(self, frames: list[Frame]) -> None:
        """The caller must hold the node's lock, as for `enqueue` and `release`."""
        self._writes.send([self], frames)

    def enqueue(self, frames: Iterable[Frame]) -> None:
        self._is_idle = False
        self._has_queued = True
        for frame in frames:
            self.socket.put(frame)

    def needs_turns(self) -> bool:
        """Whether its messages leave only if the transport's task runs."""
        return self._has_queued or (bool(self.held) and not self._is_idle)

    def release(self, loop: object) -> None:
        """Writes the held messages, or else queues them. `loop` is the caller's event loop."""
        frames = tuple(self.held)
        if not frames:
            return
        self.held.clear()
        if not (self._is_idle and self.connection):
            return self.enqueue(frames)
        batch = self._writes.batch_of(frames)
        read_pings = self._read_pings
        if read_pings and read_pings.is_ping_due(batch.charged):
            batch = self._writes.batch_of((_PING, *frames))
        if not self.connection.write(batch, loop):
            return self.enqueue(frames)
        if not self.connection.is_forwarded:
            self._writes.batched += batch.deliveries
        if read_pings:
            read_pings.on_written(batch.charged, batch.pings > 0)
        if self.backlog:
            self.backlog.set_ready(batch.charged)

    def forgo_wire(self) -> None:
        self._seeks_wire = False

    def flush(self) -> None:
        """Marks the end of the queued messages for the server that forwards the WebSocket."""
        if not self.is_closed:
            with self._lock:
                self._before_other_packet()
                self.socket.put(Packet(NOOP))

    async def close(self) -> None:
        """Ends the session as a broken connection does, so that its client reconnects."""
        self.is_closed = True
        self.socket.limit_batch_bytes(math.inf)
        if (connection := self.connection) and not connection.is_aborted:
            # Engine.IO calls this when it has written the last message.
            connection.websocket.close = self._internals.adapt(connection.close)
            connection.start_timeout()
        self._before_other_packet()
        self.socket.put(None)
        await self.socket.close()

    async def close_when_idle(self) -> None:
        """Gives the client a second to fetch its messages.

        If it were closed during its upgrade, it would not notice.
        """
        self.is_closed = True
        self.socket.limit_batch_bytes(math.inf)
        for _ in range(50):
            if not (self.held or self.socket.is_busy()):
                break
            await self._runtime.sleep(STEP_SECONDS)
        await self.close()

    async def end_poll(self) -> None:
        """After a client has left, the asynchronous Engine.IO lets its last poll wait for 45 s, and
        a web server's shutdown with it.
        """
        if self._is_polled and not self.socket.is_busy():
            self.socket.put(None)

    def discard(self) -> None:
        """Frees the messages that the client has not taken."""
        self._is_discarded = True
        self.is_closed = True
        self.backlog = None
        self.held.clear()
        self._batch.clear()
        self.socket.clear()
        self.socket.put(None)

    def _before_other_packet(self) -> None:
        with self._lock:
            self.release(self._runtime.current_loop())
            self._is_idle = False

    def _check_idle(self, connection: Connection) -> None:
        with self._lock:
            self._is_idle = self.socket.is_upgraded() and not self.socket.is_busy()
            if self._seeks_wire and connection.has_sent and self.socket.is_upgraded():
                self._seeks_wire = False
                if observer := self.socket.observer():
                    connection.obstacle = wrapped_by(observer, "Engine.IO's `poll`")
                self.has_wire = not observer and connection.find_wire()
                if self.has_wire:
                    self.socket.before_other_packets(self._before_other_packet)
                    # Only long-polling needs the limit for Python clients.
                    self.socket.limit_batches(math.inf)

    def _write_queued(self, frames: list[Frame]) -> bool:
        with self._lock:
            batch = self._writes.batch_of(tuple(frames))
            connection, loop = self.connection, self._runtime.current_loop()
            if not (connection and connection.write(batch, loop, is_writer=True)):
                return False
            if not connection.is_forwarded:
                self._writes.batched += batch.deliveries
        connection.drain()
        return True

    def _count_singles(self, deliveries: int) -> None:
        """The server that forwards a WebSocket counts its deliveries."""
        connection = self.connection if self.socket.is_upgraded() else None
        with self._lock:
            if not (connection and connection.is_forwarded):
                self._writes.single += deliveries
            if connection:
                self._writes.blame(self, connection.obstacle, deliveries)
            elif time.monotonic() > self._upgrades_until and not self.socket.is_upgraded():
                self._writes.blame(self, POLLING, deliveries)

    async def _poll(self) -> list[Any]:
        self._batch = []
        if backlog := self.backlog:
            backlog.set_ready(self._batch_bytes)
        self._batch_bytes = 0
        if self._read_pings:
            self._read_pings.before_batch(is_last=self.is_closed)
        if (self.has_wire or self._seeks_wire) and (connection := self.connection):
            self._check_idle(connection)
        # A long-poll that outlasts the upgrade has begun without a wire.
        has_wire = self.has_wire
        self._is_polled = True
        try:
            packets: list[Any] = await call(self.socket.poll)
        finally:
            self._is_polled = self._is_idle = self._has_queued = False
            if backlog:
                backlog.set_behind()
            if self.has_wire and self.connection:
                self.connection.drain()
        # On another thread, `discard` may have taken packets from between these.
        if self._is_discarded or (not packets and self.is_closed):
            # Engine.IO responds with an error, instead of a payload that clients cannot parse.
            raise QueueEmpty
        deliveries = 0
        for packet in packets:
            if isinstance(packet, Frame):
                self._batch_bytes += packet.charged
                deliveries += packet.is_delivery
        if self._read_pings:
            packets = self._read_pings.with_pings(packets, self._batch_bytes)
        if has_wire and len(packets) > MIN_PACKETS and not self.socket.observer():
            packets = QueuedPackets(packets, self._write_queued, self._count_singles)
        elif deliveries:
            self._count_singles(deliveries)
        if connection := self.connection:
            self._batch = packets
            connection.tasks.add(current_task())
        return packets


class Sessions:
    def __init__(self, node: Node, internals: Internals, writes: Writes) -> None:
        self.writes = writes
        self.by_id: dict[str, Session] = {}
        self.connections: set[Connection] = set()
        self.handlers = RunningHandlers()
        self.rebalancing = Rebalancing(node)
        self._node = node
        self._internals = internals
        self._deadlines: dict[Connection, float] = {}
        self._handlers_deadline: float | None = None
        self._has_cut_handlers = False
        node.handlers["evict"] = self._on_evict
        node.handlers["flush"] = self._on_flush
        node.tickers.append(self._abort_overdue)

    def open(self, eio_sid: str) -> Session:
        session = self.by_id[eio_sid] = Session(self._node, self._internals, self.writes, eio_sid)
        self.rebalancing.open(eio_sid, session.close_when_idle)
        return session

    def forget(self, eio_sid: str) -> None:
        self.rebalancing.end(eio_sid)
        if session := self.by_id.pop(eio_sid, None):
            session.is_closed = True
            session.backlog = None
            if connection := session.connection:
                self.linger(connection)
            elif self._internals.is_async:
                # By the time that this runs, Engine.IO has queued its close packet, if it sends
                # one.
                self._node.runtime.spawn(session.end_poll())

    def handlers_deadline(self) -> float:
        """For a worker that ends. The handlers get one drain timeout, from the first call."""
        self._handlers_deadline = self._handlers_deadline or time.monotonic() + drain_seconds()
        return self._handlers_deadline

    async def wait_for_handlers(self) -> None:
        while not self._has_cut_handlers:
            closed = sum(session.is_closed for session in self.by_id.copy().values())
            if not (unfinished := self.handlers.unfinished(closed)):
                return
            if time.monotonic() > self.handlers_deadline():
                self._has_cut_handlers = True
                warn_once(
                    f"this worker ends before {unfinished} have finished: move long work to a "
                    "job, or raise ROOMCAST_DRAIN_TIMEOUT"
                )
                return
            await self._node.runtime.sleep(STEP_SECONDS)

    @contextlib.contextmanager
    def track(self, websocket: Any) -> Iterator[Connection]:
        connection = Connection(websocket, self._node, self._internals)
        self.connections.add(connection)
        try:
            yield connection
        except asyncio.CancelledError:
            if not connection.is_aborted:
                raise
        finally:
            connection.forget()
            self.connections.discard(connection)
            self._deadlines.pop(connection, None)

    def linger(self, connection: Connection) -> None:
        """Aborts a connection unless it closes in time."""
        self._deadlines.setdefault(connection, time.monotonic() + LINGER_SECONDS)

    def evict(self, session: Session) -> None:
        async def close() -> None:
            await session.close()
            if connection := session.connection:
                connection.abort()

        session.discard()
        self._node.runtime.spawn(close())

    def _on_evict(self, header: _messages.Evict, _: bytes) -> None:
        if session := self.by_id.get(header["session"]):
            self.evict(session)

    def _on_flush(self, header: _messages.Flush, _: bytes) -> None:
        if session := self.by_id.get(header["session"]):
            session.flush()

    def _abort_overdue(self) -> None:
        for connection, deadline in self._deadlines.copy().items():
            if deadline > time.monotonic():
                return
            self._deadlines.pop(connection, None)
            if connection in self.connections:
                connection.abort()
