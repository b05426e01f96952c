"""Gives each acknowledgement its turn among a client's events, unless a handler may wait for it."""

import time
from collections.abc import Callable
from functools import partial

from .._private import ClientInternals
from .._runtime import call
from .backlog import Backlog, Turn, current_turn
from .decoder import Decoded

# How long one handler can hold acknowledgements back. It may be waiting for one in a way that
# cannot be seen, such as for a lock whose holder is in `call`.
HANDLER_SECONDS = 0.5
# How long later events wait for a callback, which may in turn be waiting for one of them.
CALLBACK_SECONDS = 0.1
CHECK_SECONDS = 0.01


class Acks:
    """The acknowledgements of one connection. Each callback has a thread or task of its own."""

    def __init__(self, client: ClientInternals, backlog: Backlog) -> None:
        self._client = client
        self._backlog = backlog
        # For each emit during a turn, by namespace and id: that turn, and whether its handler is
        # the caller. It has at most one entry for each callback that the client holds.
        self._origins: dict[tuple[str, int | None], tuple[Turn, bool]] = {}
        # The callbacks in the backlog. Whoever removes one runs it.
        self._queued: dict[object, Callable[[], object]] = {}
        self._is_watching = False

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
        if turn and turn is backlog.turn and (is_own or not backlog.size_bytes):
            self._client.spawn(partial(call, callback))
            return
        key = object()
        self._queued[key] = callback
        is_behind = backlog.is_busy
        backlog.put(partial(self._take_turn, key), ack.size)
        if is_behind and not self._is_watching:
            self._is_watching = True
            self._client.spawn(self._watch)

    async def _take_turn(self, key: object) -> None:
        turn = current_turn.get()

        async def run(callback: Callable[[], object]) -> None:
            # A thread does not inherit it.
            current_turn.set(turn)
            await call(callback)

        if callback := self._queued.pop(key, None):
            await self._client.join(self._client.spawn(partial(run, callback)), CALLBACK_SECONDS)

    async def _watch(self) -> None:
        """Lets the callbacks pass a handler that is stuck, or a worker that was cancelled."""
        try:
            while True:
                await self._client.sleep(CHECK_SECONDS)
                turn = self._backlog.turn
                is_stuck = turn is not None and time.monotonic() - turn.began > HANDLER_SECONDS
                if is_stuck or self._backlog.is_interrupted:
                    self._release()
                # In this order, either this loop or `on_ack` sees a callback that is being added.
                self._is_watching = False
                if not self._queued:
                    return
                self._is_watching = True
        except BaseException:
            self._is_watching = False
            raise

    def _release(self) -> None:
        for key in list(self._queued):
            if callback := self._queued.pop(key, None):
                self._client.spawn(partial(call, callback))
