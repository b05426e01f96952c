"""Gives each acknowledgement its turn among a client's events, unless that takes too long."""

import dataclasses
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from .._private import ClientInternals
from .._runtime import call
from .backlog import Backlog, Turn, current_turn
from .decoder import Decoded

# How long handlers can hold an acknowledgement back. Its caller has a timeout, and a handler may be
# waiting for it in a way that cannot be seen, such as for a lock whose holder is in `call`.
HANDLER_SECONDS = 0.5
# How long later events wait for a callback, which may in turn be waiting for one of them.
CALLBACK_SECONDS = 0.1
CHECK_SECONDS = 0.01


@dataclasses.dataclass(eq=False)
class _Batch:
    """Callbacks without an event between them. They share a turn, so none waits for another."""

    #: The backlog's `arrivals` while this is its last job.
    place: int
    waiting: list[Callable[[], object]]
    arrived_at: float = dataclasses.field(default_factory=time.monotonic)
    turn: Turn | None = None
    #: Each thread or task, with the time until which later events wait for it.
    running: deque[tuple[object, float]] = dataclasses.field(default_factory=deque)


class Acks:
    """The acknowledgements of one connection. Each callback has a thread or task of its own."""

    def __init__(self, client: ClientInternals, backlog: Backlog) -> None:
        self._client = client
        self._backlog = backlog
        # For each emit during a turn, by namespace and id: that turn, and whether its handler is
        # the caller. It has at most one entry for each callback that the client holds.
        self._origins: dict[tuple[str, int | None], tuple[Turn, bool]] = {}
        # The batches that wait for their turn or have it, the oldest first.
        self._batches: deque[_Batch] = deque()
        # The backlog's busy period in which acknowledgements no longer wait.
        self._passed_period: int | None = None
        self._is_watching = False
        self._lock = threading.RLock()

    def on_emit(self, namespace: str, ack: int) -> None:
        if turn := self._backlog.turn:
            self._origins[namespace, ack] = (turn, current_turn.get() is turn)

    def on_ack(self, ack: Decoded) -> None:
        backlog = self._backlog
        turn, is_own = self._origins.pop((ack.namespace, ack.id), (None, False))
        function = self._client.take_callback(ack.namespace, ack.id)
        if function is None:
            return
        callback = partial(function, *ack.data or ())
        # If no event waits, it passes only a handler that began before the emit.
        is_awaited = turn and turn is backlog.turn and (is_own or not backlog.size_bytes)
        with self._lock:
            last = self._batches[-1] if self._batches else None
            if is_awaited or (backlog.is_busy and self._passed_period == backlog.busy_periods):
                self._client.spawn(partial(call, callback))
            elif last is None or last.place != backlog.arrivals:
                self._queue(_Batch(backlog.arrivals + 1, [callback]), ack.size)
            elif last.turn:
                self._start(last, callback)
            else:
                last.waiting.append(callback)

    def _queue(self, batch: _Batch, size_bytes: int) -> None:
        self._batches.append(batch)
        is_behind = self._backlog.is_busy or self._backlog.is_interrupted
        self._backlog.put(partial(self._take_turn, batch), size_bytes)
        if is_behind and not self._is_watching:
            self._is_watching = True
            self._client.spawn(self._watch)

    def _start(self, batch: _Batch, callback: Callable[[], object]) -> None:
        async def run() -> None:
            # A thread does not inherit it.
            current_turn.set(batch.turn)
            await call(callback)

        batch.running.append((self._client.spawn(run), time.monotonic() + CALLBACK_SECONDS))

    async def _take_turn(self, batch: _Batch) -> None:
        try:
            with self._lock:
                batch.turn = current_turn.get()
                for callback in batch.waiting:
                    self._start(batch, callback)
                batch.waiting.clear()
            while batch.running:
                task, deadline = batch.running.popleft()
                await self._client.join(task, max(0, deadline - time.monotonic()))
        finally:
            with self._lock:
                if self._batches and self._batches[0] is batch:
                    self._batches.popleft()

    async def _watch(self) -> None:
        """Lets the callbacks pass slow handlers, or a worker that was cancelled."""
        try:
            while True:
                await self._client.sleep(CHECK_SECONDS)
                with self._lock:
                    oldest = next((it for it in self._batches if it.waiting), None)
                    if oldest is None:
                        self._is_watching = False
                        return
                    since, turn = oldest.arrived_at, self._backlog.turn
                    if turn and turn is not self._batches[0].turn:
                        since = min(since, turn.began)
                    if time.monotonic() - since > HANDLER_SECONDS or self._backlog.is_interrupted:
                        self._release()
        except BaseException:
            self._is_watching = False
            raise

    def _release(self) -> None:
        """Later acknowledgements pass too, or each would wait for the same backlog again."""
        self._passed_period = self._backlog.busy_periods
        while self._batches:
            waiting = self._batches.popleft().waiting
            for callback in waiting:
                self._client.spawn(partial(call, callback))
            waiting.clear()
