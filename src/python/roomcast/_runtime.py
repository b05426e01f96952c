"""The differences between asyncio, threads and gevent.

All logic is written once, as coroutines. With threads or gevent, every wait blocks instead of
suspending, so `run` takes a coroutine to its end in one step.
"""

import _thread
import asyncio
import contextlib
import contextvars
import importlib
import inspect
import os
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

from . import _native
from ._errors import logger

T = TypeVar("T")
Task = Coroutine[Any, Any, T]
TICK_SECONDS = 0.2
TURN_SECONDS = 0.1


class _ConnectionTaken(BaseException):
    """Carries the `StopIteration` that tells gunicorn of a finished WebSocket.

    No coroutine may raise that itself.
    """


def run(task: Task[T]) -> T:
    try:
        task.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    except _ConnectionTaken:
        raise StopIteration from None
    raise TypeError("roomcast.Manager cannot wait for asyncio: use roomcast.AsyncManager")


async def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Calls a function that may or may not be asynchronous."""
    try:
        result = function(*args, **kwargs)
    except StopIteration:
        raise _ConnectionTaken from None
    return await result if inspect.iscoroutine(result) else result


def enter_context(context: contextvars.Context) -> None:
    """Gives the current task the variables of a request. A spawned task starts without any."""
    for variable, value in context.items():
        variable.set(value)


async def _logged(task: Task[object]) -> None:
    try:
        await task
    except Exception:
        logger.exception("a background task has failed")


class Runtime(ABC):
    """Calls `on_readable` when the engine has written to `wake`, and `on_tick` regularly, until the
    engine closes its end.
    """

    def __init__(
        self, wake: socket.socket, on_readable: Callable[[], None], on_tick: Callable[[], None]
    ) -> None:
        self.wake = wake
        self.on_readable = on_readable
        self.on_tick = on_tick
        self.is_closed = False
        self._pid = os.getpid()
        self._has_new_tasks = False

    @abstractmethod
    def enter(self, is_serving: bool = False) -> bool:
        """Makes sure that messages are read.

        Returns whether the caller's thread may touch the sessions.
        """

    @abstractmethod
    def spawn(self, task: Task[object]) -> None: ...

    def spawn_in_order(self, task: Task[object]) -> None:
        """Starts after the earlier such tasks have ended, or have begun to wait."""
        self._has_new_tasks = True
        self.spawn(task)

    def earlier_tasks(self) -> Callable[[], Task[None]]:
        """A function that waits for the tasks of `spawn_in_order` so far, as the next one would."""
        has_new_tasks, self._has_new_tasks = self._has_new_tasks, False

        async def wait() -> None:
            # The caller may be a task that has started before them.
            if has_new_tasks:
                await self.sleep(0)

        return wait

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def event(self) -> tuple[Callable[[], object], Callable[[], object]]:
        """A function for any thread that sets a new event, and one that waits for it."""

    def current_loop(self) -> object:
        """The event loop of the caller's thread. `None` if there is none."""
        return None

    def serving_loop(self) -> object:
        """Like `current_loop`, but `None` for any other loop than that of the clients."""
        return None

    def can_await(self) -> bool:
        """Whether `spawn` would now run a task on an event loop of asyncio."""
        return False

    def soon(self, callback: Callable[[], None]) -> bool:
        """Calls back after the tasks that are ready now. Refuses outside the serving event loop."""
        return False

    def may_yield(self) -> bool:
        """Whether a caller on the event loop can safely let other tasks run."""
        return True

    async def next_turn(self) -> None:
        """Lets the event loop check its sockets once, without a wait."""
        await self.sleep(0)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.is_closed = self.is_closed or not self.wake.recv(4096)
        self.on_readable()

    def _read_while(self, is_wanted: Callable[[], bool], selectors: str = "selectors") -> None:
        with importlib.import_module(selectors).DefaultSelector() as selector:
            selector.register(self.wake, 1)
            tick_at = 0.0
            while not self.is_closed:
                is_readable = selector.select(TICK_SECONDS)
                # Unlike a thread, a greenlet survives a fork.
                if self.is_closed or self._pid != os.getpid() or not is_wanted():
                    return
                if is_readable:
                    self._read()
                if time.monotonic() >= tick_at:
                    tick_at = time.monotonic() + TICK_SECONDS / 2
                    self.on_tick()
        self.wake.close()


class _Turn:
    """The place of a thread in an order. One that takes longer than `TURN_SECONDS` loses it."""

    def __init__(self) -> None:
        self.begun = threading.Event()
        self.ended = threading.Event()

    def wait(self) -> None:
        self.begun.wait()
        self.ended.wait(TURN_SECONDS)
        self.ended.set()


class Threads(Runtime):
    _reader: threading.Thread | None = None
    _last_turn: _Turn | None = None
    # Python 3.12 starts no thread once the process exits. A caller that waits then reads by itself.
    _lacks_reader = False

    def enter(self, is_serving: bool = False) -> bool:
        if self._reader is None:
            self._reader = threading.Thread(
                target=self._read_while, args=[lambda: True], name="roomcast", daemon=True
            )
            try:
                self._reader.start()
            except RuntimeError:
                if threading.main_thread().is_alive():
                    raise
                self._lacks_reader = True
        return True

    def spawn(self, task: Task[object]) -> None:
        threading.Thread(target=run, args=[_logged(task)], daemon=True).start()

    def spawn_in_order(self, task: Task[object]) -> None:
        wait, turn = self.earlier_tasks(), _Turn()

        async def in_turn() -> None:
            await wait()
            turn.begun.set()
            try:
                await task
            finally:
                turn.ended.set()

        self.spawn(in_turn())
        self._last_turn = turn

    def earlier_tasks(self) -> Callable[[], Task[None]]:
        turn = self._last_turn

        async def wait() -> None:
            if turn:
                turn.wait()

        return wait

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def event(self) -> tuple[Callable[[], object], Callable[[], object]]:
        if self._lacks_reader:
            return self._reading_event()
        event = threading.Event()
        return event.set, event.wait

    def _reading_event(self) -> tuple[Callable[[], object], Callable[[], object]]:
        event = threading.Event()

        def wait() -> None:
            while not event.is_set():
                _native.sleep(1)
                self.on_readable()

        return event.set, wait


class Unswitched(Threads):
    """For the forked child of a worker with greenlets. It waits without switching to them.

    They survive the fork, and would serve the worker's clients, or end the child.
    """

    _is_reading = False

    def enter(self, is_serving: bool = False) -> bool:
        if not self._is_reading:
            self._is_reading = True
            # For the callbacks of emits. `Thread.start` would switch.
            _thread.start_new_thread(self._read_while, (lambda: True,))
        return True

    def event(self) -> tuple[Callable[[], object], Callable[[], object]]:
        return self._reading_event()


class Gevent(Runtime):
    """Works with and without monkey patching."""

    _hub: object = None

    def enter(self, is_serving: bool = False) -> bool:
        import gevent

        hub = gevent.get_hub()
        if self._hub is None or (is_serving and self._hub is not hub):
            self._hub = hub
            gevent.spawn(self._read_while, lambda: self._hub is hub, "gevent.selectors")
        return self._hub is hub

    def spawn(self, task: Task[object]) -> None:
        import gevent

        gevent.spawn(run, _logged(task))

    def current_loop(self) -> object:
        import gevent

        return gevent.get_hub()

    def serving_loop(self) -> object:
        return self._hub if self.current_loop() is self._hub else None

    def soon(self, callback: Callable[[], None]) -> bool:
        import gevent

        if gevent.get_hub() is not self._hub:
            return False
        gevent.spawn_raw(callback)
        return True

    def may_yield(self) -> bool:
        import gevent.monkey

        # Without the patch, a lock that the caller holds would block the whole thread.
        is_patched: bool = gevent.monkey.is_module_patched("threading")
        return is_patched and gevent.getcurrent() is not self._hub

    async def next_turn(self) -> None:
        import gevent

        # `sleep(0)` checks no sockets, and any longer sleep takes a millisecond.
        hub = gevent.get_hub()
        with hub.loop.timer(0) as timer:
            hub.wait(timer)

    async def sleep(self, seconds: float) -> None:
        import gevent

        gevent.sleep(seconds)

    def event(self) -> tuple[Callable[[], object], Callable[[], object]]:
        import gevent.event

        event = gevent.event.Event()
        return event.set, event.wait


class Asyncio(Runtime):
    """Reads on the event loop that serves the clients."""

    _loop: asyncio.AbstractEventLoop | None = None

    def enter(self, is_serving: bool = False) -> bool:
        loop = asyncio.get_running_loop()
        if loop is not self._loop and (
            is_serving or self._loop is None or not self._loop.is_running()
        ):
            self._loop = loop
            self._post(lambda: self._attach(loop))
        return loop is self._loop

    def spawn(self, task: Task[object]) -> None:
        def start() -> None:
            running = asyncio.ensure_future(_logged(task))
            _tasks.add(running)
            running.add_done_callback(_tasks.discard)
            # A loop that ends may cancel it before its start, and Python would warn of that.
            running.add_done_callback(lambda _: task.close())

        if self._loop is not None and _current_loop() is self._loop:
            contextvars.Context().run(start)
        elif not self._post(start):
            task.close()

    def current_loop(self) -> object:
        return _current_loop()

    def serving_loop(self) -> object:
        return self._loop if _current_loop() is self._loop else None

    def can_await(self) -> bool:
        return self._loop is not None and self._loop.is_running()

    def soon(self, callback: Callable[[], None]) -> bool:
        if self._loop is None or _current_loop() is not self._loop:
            return False
        self._loop.call_soon(callback)
        return True

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def event(self) -> tuple[Callable[[], object], Callable[[], object]]:
        loop = asyncio.get_running_loop()
        event = asyncio.Event()

        def set_event() -> None:
            if _current_loop() is loop:
                event.set()
            elif not loop.is_closed():
                loop.call_soon_threadsafe(event.set)

        return set_event, event.wait

    def _post(self, callback: Callable[[], None]) -> bool:
        """Runs a callback on the loop, without the context variables of the current request."""
        if self._loop is None or self._loop.is_closed():
            return False
        self._loop.call_soon_threadsafe(callback, context=contextvars.Context())
        return True

    def _attach(self, loop: asyncio.AbstractEventLoop) -> None:
        def is_wanted() -> bool:
            return loop is self._loop and not self.is_closed

        def read() -> None:
            if is_wanted():
                self._read()
            if not is_wanted():
                loop.remove_reader(descriptor)
            if self.is_closed:
                self.wake.close()

        async def receive() -> None:
            while is_wanted():
                self.is_closed = not await loop.sock_recv(self.wake, 4096)
                self.on_readable()

        def tick() -> None:
            if is_wanted():
                loop.call_later(TICK_SECONDS, tick)
                self.on_tick()

        if not is_wanted():
            return
        descriptor = self.wake.fileno()
        try:
            loop.add_reader(descriptor, read)
        except NotImplementedError:  # the default loop on Windows
            self.spawn(receive())
        tick()


class AsyncioJobs(Asyncio, Threads):
    """Reads on a thread, because each job of an emitter may have its own event loop."""

    def enter(self, is_serving: bool = False) -> bool:
        previous = self._loop
        loop = self._loop = asyncio.get_running_loop()
        Threads.enter(self)
        if self._lacks_reader and loop is not previous:
            self._post(lambda: self._attach(loop))
        return True


class Condition:
    """Lets tasks wait for a state that others change."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._waiting: set[Callable[[], object]] = set()

    def notify(self) -> None:
        for wake in self._waiting.copy():
            wake()

    async def wait_for(self, holds: Callable[[], object]) -> None:
        while not holds():
            wake, wait = self._runtime.event()
            self._waiting.add(wake)
            try:
                if not holds():
                    await call(wait)
            finally:
                self._waiting.discard(wake)


def current_task() -> "asyncio.Task[Any] | None":
    return asyncio.current_task() if _current_loop() else None


def _current_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


# An event loop keeps only weak references to its tasks.
_tasks: "set[asyncio.Task[None]]" = set()
