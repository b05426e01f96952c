"""Starts and stops a manager's node.

A web worker is a server of the cluster, and any other process is an emitter.
"""

import contextlib
import json
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Hashable, Iterator

from . import _messages, _native, _process
from ._codec import Codec
from ._errors import Error, LostError, SettingError, StartError, warn_once
from ._events import ClusterEvent, Dispatcher, Handlers, members_of
from ._namespace import Namespaces
from ._node import LEFT, Node, Request
from ._options import Options, with_argument_names
from ._private import Internals
from ._runtime import Asyncio, AsyncioJobs, Condition, Gevent, Runtime, Threads, run
from ._serving import Serving

NO_SERVERS = (
    "this process cannot find the Socket.IO servers: on one machine give its manager and theirs "
    "the same `cluster` name, or else set "
    "ROOMCAST_SEEDS and ROOMCAST_SECRET"
)
# How long `stop` waits for the confirmations of an emitter that other managers still use.
STOP_FLUSH_SECONDS = 20
# How many nodes run for test clients at a time. Each has about ten open files.
MAX_TEST_NODES = 8
# How long a worker with state waits for its successor. gunicorn kills it after 30 s.
SUCCESSOR_SECONDS = 20
# Within this time, a worker hears that another one is leaving too.
GOSSIP_SECONDS = 1
# How long a successor has to request the application's state.
STARTUP_SECONDS = 4
POLL_SECONDS = 0.1


class Running:
    """A node with its clients, from its start to its stop."""

    def __init__(
        self,
        node: Node,
        codec: Codec,
        internals: Internals | None,
        listeners: _process.Listeners,
        handlers: Handlers,
    ) -> None:
        self.node = node
        self.namespaces = Namespaces(node, codec)
        self.listeners = listeners
        self.serving: Serving | None = None
        self.has_lost_listeners = False
        self.is_ready = False
        # From then on, the engine takes no more messages.
        self.is_draining = False
        self.is_closed = False
        self._changed = Condition(node.runtime)
        self._ending_since: float | None = None
        # The managers that share an emitter.
        self.users: weakref.WeakSet[Membership] = weakref.WeakSet()
        self.is_linked = not node.is_emitter
        self.upload_bytes = 0
        self._lost = 0
        self._pushes: dict[tuple[str, str], _native.Subscription] = {}
        self._events: Dispatcher | None = None
        if internals and not node.is_emitter:
            self.namespaces.internals = internals
            self.serving = Serving(node, internals)
            self.upload_bytes = int(min(internals.eio.max_http_buffer_size, sys.maxsize))
            self._events = Dispatcher(node, handlers)
            for number, handler in enumerate(handlers.server):
                node.native.listen(handler.namespace, handler.event, number)
        node.handlers["overflow"] = self._on_overflow
        self.starting: Request = node.request(lambda id: node.native.start(id, self.upload_bytes))

    def push(self, path: str, event: str, push: dict[str, object]) -> None:
        """Pushes presence lists, instead of any earlier ones with this event name."""
        options = json.dumps({**push, "isBinary": self.namespaces.codec.is_binary})
        self._pushes[path, event] = self.node.native.cluster(path).push(options)

    async def flush(self, timeout: float) -> None:
        node = self.node
        node.runtime.enter()
        lost = await node.request(lambda id: node.native.flush(id, int(timeout * 1000))).result()
        node.flush_log()
        if not lost:
            raise LostError(
                f"not all servers have confirmed the messages within {timeout} s: they are lost "
                "if this process ends now"
            )
        new = int(lost) - self._lost
        if new > 0:
            self._lost += new
            raise LostError(f"{new} messages for servers were lost")

    async def drain(self) -> None:
        self.node.runtime.enter()
        await self.starting.result()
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

    def begin_ending(self) -> None:
        self._ending_since = self._ending_since or time.monotonic()

    def pauses_for_successor(self) -> Iterator[float]:
        """In a reload, gunicorn ends all old workers before a new one has loaded the application
        and can take their state over.
        """
        if not self.is_ready or self.is_draining or not _process.has_younger_sibling():
            return
        self.begin_ending()
        assert self._ending_since
        self.node.request(lambda id: self.node.native.leave(id, 0))
        end = time.monotonic() + GOSSIP_SECONDS
        while (
            time.monotonic() < min(end, self._ending_since + SUCCESSOR_SECONDS)
            and _process.has_younger_sibling()
        ):
            yield POLL_SECONDS
            if not any(member.state == "live" for member in members_of(self.node)[1:]):
                end = time.monotonic() + STARTUP_SECONDS

    def close(self) -> None:
        self.is_closed = True
        if self.serving and self.is_ready:
            self.serving.forwarding.end_all()
        self._pushes.clear()
        self.node.close()
        self.namespaces.close()
        self._changed.notify()

    def _on_overflow(self, header: _messages.Overflow, _: bytes) -> None:
        self.node.log(
            logging.WARNING,
            f"lost {header['lost']} messages while this worker was blocked: see "
            "ROOMCAST_QUEUE_BYTES",
        )
        if self._events:
            for own in members_of(self.node)[:1]:
                self._events.report(ClusterEvent("lost", own.id, messages=header["lost"]))


class Emitters:
    """The emitters of this process, by their settings.

    Their owners drain them at the exit, and abandon them after a fork.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.owners: dict[str, Membership] = {}
        self.lock = threading.RLock()


_emitters = Emitters()
# The managers whose nodes were started for test clients, from the least recently started.
_tested: "list[Membership]" = []


class Membership:
    def __init__(self, options: Options, is_async: bool, source: str) -> None:
        self.options = options
        self.codec = options.codec
        self.internals: Internals | None = None
        self.is_async = is_async
        # Whether a web server is known to run in this process, whatever its sockets show.
        self.is_worker = False
        self.server: Running | None = None
        self.handlers = Handlers()
        # The arguments of `inform_presence`, by namespace and event.
        self.pushes: dict[tuple[str, str], dict[str, object]] = {}
        self._emitter: Running | None = None
        # Whether an emit must not start a server, because this process or its parent has had one.
        self._has_served = False
        self._is_exiting = False
        # The web server's sockets when the application called `stop`. Their requests do not start a
        # server again.
        self._stopped_on: _process.Listeners | None = None
        self._keys: list[str] = []
        self._ordinal: int | None = None
        self._source = source
        # While its node is paused: the namespace, the two ids and the rooms of each test client.
        self._paused: list[tuple[str, str, str, list[Hashable]]] | None = None
        self._lock = threading.RLock()
        _process.members.add(self)

    def set_server(self, internals: Internals, codec: Codec) -> None:
        self.internals = internals
        self.codec = codec
        self._paused = None
        self._stopped_on = None
        if not self.options.write_only:
            self._ordinal = len(_process.servers)
            _process.add_server(self)

    async def start(self) -> None:
        await (
            self.sender()
            if self.options.write_only or self.internals is None
            else self.start_server()
        )

    async def restart_if_replaced(self, internals: Internals) -> None:
        """Stops a node whose Socket.IO server or web server has a successor in this process, as
        happens in tests.
        """
        running = self.server
        if running and running.serving:
            is_relisted = (
                running.serving.is_leaving
                and running.has_lost_listeners
                and _process.Listeners().is_listening()
            )
            if is_relisted or running.namespaces.internals is not internals:
                await self.stop()
        self.internals = internals

    async def start_server(self) -> Running:
        if self.server and self.server.is_ready:
            return self.server
        self._stopped_on = None
        with self._lock:
            self.server = running = self.server or self._launch(is_emitter=False)
            assert running
            # Only now, because this can switch greenlets, and a lock from before monkey patching
            # does not keep them out.
            running.node.runtime.enter()
        await self._started(running)
        return running

    async def start_for_test_client(self) -> None:
        """A test suite may create an application for each test and never stop one, so this pauses
        the nodes of earlier ones.
        """
        is_new = self.server is None and not self.is_async
        clients, self._paused = self._paused or [], None
        running = await self.start_server()
        with running.node.lock:
            for path, sid, eio_sid, rooms in clients:
                namespace = running.namespaces.open(path)
                client = namespace.connect(sid, eio_sid, None, None)
                namespace.native.accept(client.number)
                for room in rooms:
                    namespace.enter(client, room)
        if is_new:
            _tested[:] = [*(other for other in _tested if other.server and other is not self), self]
            if len(_tested) > MAX_TEST_NODES:
                await _tested.pop(0)._pause()

    def resume(self) -> None:
        """Starts a paused node again."""
        if self._paused is not None:
            run(self.start_for_test_client())

    async def _pause(self) -> None:
        running = self.server
        if (
            running is None
            or running.serving is None
            or running.serving.sessions.by_id
            or running.listeners.is_listening()
        ):
            return
        clients = [
            (path, client)
            for path, namespace in running.namespaces.by_path.items()
            for client in namespace.by_sid.values()
        ]
        await self.stop()
        self._paused = [
            (path, client.sid, client.eio_sid, list(client.rooms.values()))
            for path, client in clients
        ]

    async def sender(self) -> Running | None:
        """The node through which this process emits. `None` if there is nobody to emit to."""
        self.resume()
        if self._is_exiting:
            raise Error(LEFT)
        for running in (self.server, self._emitter):
            if running and running.is_draining:
                # Earlier messages go first.
                await running.closed()
        if self.server is None and self.internals and _process.is_reloader():
            return None
        if self.server or (self._emitter is None and self._looks_like_worker()):
            return await self.start_server()
        running = (
            self._emitter
            if self._emitter and not self._emitter.is_closed
            else self._share_emitter()
        )
        if running is None:
            if self.options.write_only or self.internals is None:
                raise StartError(NO_SERVERS)
            warn_once(
                "an emit before the web server has started reaches nobody. If this is a job, "
                f"{NO_SERVERS}"
            )
            return None
        await self._started(running)
        if running.node.native.has_no_servers():
            warn_once(
                "an emit reaches nobody, because no server of this cluster runs for this user on "
                "this machine"
            )
            return None
        if not running.is_linked:
            try:
                await running.node.request(running.node.native.link).result()
            except Error as error:
                raise StartError(str(error)) from None
            running.is_linked = True
        return running

    async def flush(self, timeout: float) -> None:
        for running in (self._emitter, self.server):
            if running and running.is_ready:
                await running.flush(timeout)

    async def release_clients(self) -> None:
        if self.server and self.server.serving and self.server.is_ready:
            self.server.begin_ending()
            self.server.node.runtime.enter()
            await self.server.serving.release_clients()

    async def stop_for_good(self) -> None:
        if self.server:
            self._stopped_on = self.server.listeners
        await self.stop()

    def is_stopped(self) -> bool:
        listeners = self._stopped_on
        return (
            self.server is None
            and listeners is not None
            and listeners.is_listening()
            and not listeners.have_closed()
        )

    async def stop(self) -> None:
        await self.release_clients()
        if (server := self.server) and self._has_state():
            for pause in server.pauses_for_successor():
                await server.node.runtime.sleep(pause)
        if (shared := self._emitter) and not self._leave_emitter(shared) and shared.is_ready:
            with contextlib.suppress(Error):
                await shared.flush(STOP_FLUSH_SECONDS)
        for running in filter(None, (self._emitter, self.server)):
            # It may never have started, or another caller may have stopped it.
            with contextlib.suppress(Error):
                await running.drain()
            self._forget(running)

    def serves_here(self) -> bool:
        """Whether this manager ends with the web server on the current event loop."""
        return (
            self.options.handle_shutdown
            and self.server is not None
            and self.server.node.runtime.enter()
        )

    def on_exit(self) -> None:
        if server := self.server:
            server.node.tickers.clear()
            if server.serving and not self.is_async:
                run(server.serving.sessions.wait_for_handlers())
            for pause in server.pauses_for_successor() if self._has_state() else ():
                time.sleep(pause)
        self._is_exiting = True
        for running in filter(None, (self._emitter, self.server)):
            running.drain_now()
            self._forget(running)
        self._is_exiting = False

    def on_fork(self) -> None:
        for running in filter(None, (self._emitter, self.server)):
            running.node.runtime.is_closed = True
            # Its threads do not exist here, and its locks may be held.
            _native.never_free(running)
            running.node.native.release_port()
        self.server = self._emitter = None
        _emitters.reset()
        self._lock = threading.RLock()

    def _has_state(self) -> bool:
        """Whether a successor needs this worker: for its replay log, or to request the
        application's state with a server event.
        """
        return self.options.keep_missed or bool(self.handlers.server)

    def _looks_like_worker(self) -> bool:
        may_serve = (
            self.internals is not None and not self.options.write_only and not self._has_served
        )
        return may_serve and (self.is_worker or bool(_process.Listeners().addresses()))

    def _share_emitter(self) -> Running | None:
        """Jobs often create a manager for each emit.

        So those with equal settings share an emitter, which lasts until the exit.
        """
        variables = sorted(
            item
            for item in os.environ.items()
            if item[0].startswith("ROOMCAST_") or item[0] == "TMPDIR"
        )
        with _emitters.lock:
            self._find_keys(_process.Listeners(), is_emitter=True)
            settings = repr(
                (self.options.engine, variables, self._keys, self.is_async, self.codec.is_binary)
            )
            owner = _emitters.owners.get(settings)
            running = owner._emitter if owner else None
            if running is None or running.is_closed:
                running = self._launch(is_emitter=True)
                if running is None:
                    return None
                # It has no server, so the application's objects can be collected.
                owner = _emitters.owners[settings] = Membership(self.options, self.is_async, "")
                owner._emitter = running
            running.users.add(self)
            self._emitter = running
            running.node.runtime.enter()
            return running

    def _leave_emitter(self, running: Running) -> bool:
        """Returns whether this manager was the last user, and has to stop it."""
        with _emitters.lock:
            running.users.discard(self)
            if running.users:
                self._emitter = None
                return False
            _emitters.owners = {
                settings: owner
                for settings, owner in _emitters.owners.items()
                if owner._emitter is not running
            }
            return True

    def _find_keys(self, listeners: _process.Listeners, is_emitter: bool) -> None:
        if not self.options.find_workers:
            self._keys = []
        elif self.options.engine.get("cluster") or os.environ.get("ROOMCAST_CLUSTER"):
            self._keys = ["named"]
        elif not is_emitter or (_process.servers and not self._keys):
            ordinal = len(_process.servers) - 1 if self._ordinal is None else self._ordinal
            self._keys = _process.worker_keys(
                listeners, ordinal, "" if is_emitter else self._source
            )

    def _launch(self, is_emitter: bool) -> Running | None:
        listeners = _process.Listeners()
        self._find_keys(listeners, is_emitter)
        try:
            node = Node(
                {**self.options.engine, "workerKeys": self._keys},
                is_emitter,
                self._runtime(is_emitter),
            )
        except Error as error:
            raise SettingError(with_argument_names(str(error), self.options)) from None
        if is_emitter and not node.native.can_find_servers:
            node.close()
            node.runtime.wake.close()
            return None
        _process.hook_web_servers()
        _process.drain_at_exit()
        return Running(node, self.codec, self.internals, listeners, self.handlers)

    def _runtime(self, is_emitter: bool) -> type[Runtime]:
        if self.is_async:
            return AsyncioJobs if is_emitter else Asyncio
        mode = (
            "threading" if is_emitter or self.internals is None else self.internals.eio.async_mode
        )
        if mode == "eventlet" and not sys.modules["eventlet"].patcher.is_monkey_patched("thread"):
            raise SettingError(
                "eventlet works only after eventlet.monkey_patch(): call that first, or set "
                'async_mode="threading"'
            )
        return Gevent if mode in ("gevent", "gevent_uwsgi") else Threads

    async def _started(self, running: Running) -> None:
        node = running.node
        node.runtime.enter()
        try:
            await running.starting.result()
        except Error as error:
            # The next call tries again.
            self._forget(running)
            raise StartError(str(error)) from None
        with node.lock:
            if not running.is_ready and running.serving:
                self._begin_serving(running)
            running.is_ready = True

    def _begin_serving(self, running: Running) -> None:
        node = running.node
        self._has_served = True
        running.namespaces.open("/")
        for (path, event), push in self.pushes.items():
            running.push(path, event, push)
        node.native.set_listening(running.listeners.is_listening())
        if warning := node.native.upload_warning(running.upload_bytes):
            node.log(logging.WARNING, warning)

        def watch_web_server() -> None:
            if not running.listeners.is_listening():
                running.listeners = _process.Listeners()
                with contextlib.suppress(Error):  # it is draining
                    node.native.set_listening(running.listeners.is_listening())
            elif self.options.handle_shutdown and (
                running.listeners.have_closed() or _process.is_ending(self)
            ):
                running.has_lost_listeners = not _process.Listeners().is_listening()
                node.tickers.remove(watch_web_server)
                node.runtime.spawn(_process.end(self))

        node.tickers.append(watch_web_server)

    def _forget(self, running: Running) -> None:
        with self._lock:
            if self.server is running:
                self.server = None
            elif self._emitter is running:
                self._emitter = None
            else:
                return
        running.close()
        if running.serving:
            _process.release_sigterm(self)
