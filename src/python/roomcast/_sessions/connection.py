"""Ends the WebSocket of a client: gracefully after its last messages, or at once.

If the server closed first and a lagging client then wrote, a proxy would discard what that client
has not read. So the last message is a ping, and the connection ends at its pong. It is Engine.IO's
ping, because web servers hide those of WebSockets.

The end has to look like a broken connection. The Java client ignores a close frame until its ping
timeout, and the Python client takes Engine.IO's close packet as final.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any

from .._errors import logger, warn_once
from .._node import Node
from .._private import Internals, behind_admin_ui, module_of
from .._runtime import call, current_task
from .._web import abort_of, outlet_of
from .._web.wires import Wire, wire_of
from .._writes.batch import Batch
from .._writes.slow_paths import WEB_SERVER, Obstacle, wrapped_by

STEP_SECONDS = 0.02
# How long a web server may take to report a closed connection, or to write its last message.
SETTLE_SECONDS = 0.5
PING = "2"
PONG = "3"
# A message that is no Engine.IO packet. Clients treat it as a broken connection.
NO_PACKET = "the server is closing"


class Connection:
    """Wraps the methods `send` and `wait` of a driver's WebSocket, to count pings and pongs."""

    def __init__(self, websocket: Any, node: Node, internals: Internals) -> None:
        self.websocket = websocket
        self.tasks = {current_task()}
        self.is_aborted = False
        # Whether another server has the client's connection.
        self.is_forwarded: bool = getattr(websocket, "is_forwarded", False)
        self.has_sent = False
        self.obstacle: Obstacle | None = None
        self._node = node
        self._close = websocket.close
        self._send = websocket.send
        self._receive = websocket.wait
        self._is_lost = False
        self._open_pings = 0
        # Whether the client has confirmed its last messages, or the log says that it has not.
        self._is_settled = False
        # When the client's time to confirm its last messages is up, or was no longer needed.
        self._deadline: float | None = None
        self._wire: Wire | None = None
        self._loop = node.runtime.current_loop()
        websocket.send = self._own_send = self._count_ping
        # The outermost `send` that batches may bypass.
        self._known_send: object = self._own_send
        self._count_in_admin_ui: Callable[[int, int], None] | None = None
        websocket.wait = internals.adapt(self._count_pong)

    @property
    def is_hanging_up(self) -> bool:
        """Whether an abort would cut a graceful end short."""
        return self._deadline is not None and time.monotonic() < self._deadline + SETTLE_SECONDS

    def find_wire(self) -> bool:
        """Call it after the first message. Returns whether this connection can take batches."""
        send, self._count_in_admin_ui = behind_admin_ui(self.websocket)
        self._known_send = self.websocket.send
        if self._loop is None:
            # For a forwarded client, the web server of the last hop counts.
            self.obstacle = None if self.is_forwarded else WEB_SERVER
        elif send is not self._own_send:
            self._blame(send)
        elif isinstance(found := wire_of(self.websocket), Wire):
            self._wire = found
        else:
            self.obstacle = found
        return self._wire is not None

    def write(self, batch: Batch, loop: object, is_writer: bool = False) -> bool:
        """Writes a batch if that needs no wait. `loop` is the caller's event loop.

        The WebSocket's own writer may add to unsent data, because its next `send` waits.
        """
        wire = self._wire
        if wire is None or loop is not self._loop:
            return False
        if self.websocket.send is not self._known_send:
            self._blame(self.websocket.send)
            return False
        try:
            if not (wire.append(batch) if is_writer else wire.write(batch)):
                return False
        except Exception as error:
            # A part may have been written. The other clients still get their batches.
            self._node.log(logging.WARNING, "failed to write to a WebSocket", error)
            self._wire = None
            self.abort()
        self._open_pings += batch.pings
        if self._count_in_admin_ui:
            self._count_in_admin_ui(len(batch.messages), batch.length)
        return True

    def drain(self) -> None:
        """Call it between `write` and the next use of the WebSocket itself."""
        if self._wire:
            self._wire.drain()

    def start_timeout(self) -> float:
        """The client's time includes the messages that are still queued. Returns its end."""
        self._deadline = self._deadline or time.monotonic() + self._node.native.hang_up_seconds()
        return self._deadline

    async def close(self, **options: Any) -> None:
        """Replaces the driver's `close`. eventlet passes options when it answers a close frame."""
        if options:
            await call(lambda: self._close(**options))
        else:
            await self.hang_up()

    async def hang_up(self, confirms: bool = True) -> None:
        """Ends the connection after its messages, so that every client reconnects.

        The Java client ignores a close frame until its ping timeout.
        """
        try:
            if confirms:
                await self._confirm()
            await self._end()
        except Exception as error:
            # Each web server has its own exceptions for a closed connection.
            if not await self._wait(lambda: False, time.monotonic() + SETTLE_SECONDS):
                warn_once(f"failed to close a WebSocket after its last messages: {error!r}")
                self.abort()
        self._deadline = time.monotonic()

    def abort(self) -> None:
        if self.is_aborted:
            return
        self.is_aborted = True
        try:
            if abort := abort_of(self.websocket):
                abort()
        except OSError:
            pass  # it has closed already
        except Exception as error:
            warn_once(f"failed to drop the connection of a WebSocket: {error!r}")
        # ASGI has no way to drop a connection, except to return.
        for task in filter(None, self.tasks):
            self.websocket.close = lambda: asyncio.sleep(0)
            task.cancel()

    def give_up(self) -> None:
        """Aborts a connection whose time for its last messages is over."""
        self._settle(self._is_lost or self.is_aborted)
        self.abort()

    def forget(self) -> None:
        """The handler of the WebSocket has returned."""
        self._is_lost = True
        self.tasks.clear()

    def _blame(self, send: object) -> None:
        self.obstacle = self.obstacle or wrapped_by(module_of(send), "the `send` of WebSockets")

    async def _confirm(self) -> None:
        deadline = self.start_timeout()
        if self._is_lost or self.is_aborted:
            return
        # After the deadline, a stalled owner may still have messages.
        is_in_time = time.monotonic() < deadline
        await call(self._count_ping, PING)
        self._settle(is_in_time and await self._wait(lambda: self._open_pings == 0, deadline))

    def _settle(self, is_confirmed: bool) -> None:
        if not (is_confirmed or self._is_settled):
            logger.info("closed a client that has not confirmed its last messages")
        self._is_settled = True

    async def _end(self) -> None:
        if self.is_forwarded:
            # The engine sends no close frame.
            await call(self._close)
        elif outlet := outlet_of(self.websocket):
            while outlet.is_writing() and self.tasks and not self.is_aborted:
                await self._node.runtime.sleep(STEP_SECONDS)
            outlet.end()
        else:
            await call(self._send, NO_PACKET)
            await call(self._close)

    async def _wait(self, holds: Callable[[], bool], deadline: float) -> bool:
        """Returns false at the deadline, and true if the connection has ended before."""
        while not (holds() or self._is_lost or self.is_aborted):
            if time.monotonic() > deadline:
                return False
            await self._node.runtime.sleep(STEP_SECONDS)
        return True

    def _count_ping(self, message: str | bytes, *args: Any, **options: Any) -> Any:
        self.has_sent = True
        if isinstance(message, str) and message == PING:
            self._open_pings += 1
        return self._send(message, *args, **options)

    async def _count_pong(self) -> str | bytes | None:
        message: str | bytes | None = None
        try:
            message = await call(self._receive)
        finally:
            self._is_lost |= message is None
        # The ping for a first pong may have come in a poll.
        if isinstance(message, str) and message == PONG and self._open_pings:
            self._open_pings -= 1
        return message
