"""Starts and moves a manager's server: reports facts to its `Lifecycle`, and takes the steps."""

import asyncio
import contextlib
import os
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable

from .. import _applications, _web
from .._emitters import NO_SERVERS, Job
from .._errors import Error, LostError, StartError, logger, warn_once
from .._events import Handlers, members_of
from .._forwarding.serving import is_in_handler
from .._node import LEFT, plain
from .._options import Options
from .._private import Environ, Internals
from .._runtime import Asyncio, Gevent, Runtime, Threads, call
from .._sessions.codec import Codec
from .._web.thread_pool import ThreadPoolWatch
from . import NOWHERE, Addresses, Lifecycle, Phase, Step, listeners, process
from .listeners import Listener
from .running import Running, Server, create_node
from .shutdown import Shutdown
from .shutdown_times import STEP_SECONDS

LATE_CONTAINER = (
    "this container has joined the cluster only at its first client, so a deploy can stop the old "
    "containers before any new one has joined: call `manager.start()` when the application starts"
)
NO_AUDIENCE = (
    "an emit reaches nobody, because this process has had no Socket.IO client and knows no other "
    "worker. If clients connect to another port, give both managers the same `cluster` name"
)
TOO_EARLY = (
    f"an emit before the web server has started reaches nobody. If this is a job, {NO_SERVERS}"
)
LAST_SERVER = "an emit reaches nobody, because this server has stopped, and knows no other one"
# How long a server without clients looks for further addresses of its web server.
BIND_SECONDS = 60
# How long a claim waits for the first address. It may itself be what delays the bind.
CLAIM_BIND_SECONDS = 2
# The pause between the attempts of a worker that cannot start yet.
RETRY_SECONDS = 1

# The clusters of this process's managers. A manager may start only with its first request, and
# until then, the others must not take the servers of its cluster for a mistake.
_clusters: deque[str] = deque(maxlen=256)


class Core:
    """Its methods, in this order: the application's calls, requests, web servers' hooks (see
    `_web.base.Worker`), events of the process (see `process.Owner`), and those of `shutdown.Host`.
    """

    def __init__(self, options: Options, is_async: bool, source: str) -> None:
        process.check_fork()
        self.options = options
        self.is_async = is_async
        self.codec = options.codec
        self.internals: Internals | None = None
        self.lifecycle = Lifecycle(options.handle_shutdown)
        self.job = Job(options, is_async)
        self.shutdown = Shutdown(self)
        self.handlers = Handlers()
        self.host_id = _host_id()
        # The arguments of `inform_presence`, by namespace and event.
        self.pushes: dict[tuple[str, str], dict[str, object]] = {}
        #: Called regularly while a server runs.
        self.on_tick: Callable[[Server], None] = lambda _: None
        self._server: Server | None = None
        self._application: _applications.Application | None = None
        self._source = source
        self._listeners = listeners.Tracker()
        # Those of the running server.
        self._keys: list[str] = []
        self._application_name: str | None = None
        # The id of a server that is moving, and its emits from before the bind.
        self._moved_id: str | None = None
        self._early_emits = 0
        self._retry_until = 0.0
        self._is_booted = False
        self._has_checked_audience = False
        self.lock = threading.RLock()
        process.owners.add(self)

    @property
    def server(self) -> Server | None:
        process.check_fork()
        return self._server

    def attach(self, internals: Internals, codec: Codec) -> None:
        self.internals = internals
        self.codec = codec
        if not self.options.write_only:
            if self._cluster() not in _clusters:
                _clusters.append(self._cluster())
            is_late = _web.is_late(self)
            self._application, is_new = _applications.register(
                self, internals.server, self._source, is_late, self._fixed_keys() is None
            )
            self.lifecycle.on_attach(is_repeated=is_late and not is_new)
            _web.add_worker(self)

    async def start(self) -> None:
        if self.options.write_only or self.internals is None:
            await self.sender()
            return
        self.report(self.lifecycle.on_start)
        await self.joined()

    async def joined(self, is_wanted: Callable[[], bool] = lambda: True) -> Server:
        """The server, which this starts if necessary. Report the evidence first."""
        while True:
            with self.lock:
                if self.server is None and not self.lifecycle.is_server:
                    raise Error(LEFT)
                server = self._server = self.server or self._launch()
                # Only now, because this can switch greenlets, and a lock from before monkey
                # patching does not keep them out.
                server.node.runtime.enter()
            try:
                await server.started()
            except StartError as error:
                self.forget(server)
                may_heal = server.node.native.is_error_temporary()
                if not (may_heal and time.monotonic() < self._retry_until and is_wanted()):
                    raise
                warn_once(f"roomcast cannot start yet, and keeps trying: {error}")
                await server.node.runtime.sleep(RETRY_SECONDS)
                continue
            if not await server.await_seeds(lambda: is_wanted() and not _web.is_ending()):
                return server
            self._begin_serving(server)
            if self.lifecycle.may_move:
                self._follow_address(server)
            if not server.is_moving:
                return server
            await server.closed()

    def ready_server(self) -> Server | None:
        """The server, if it can take a message at once."""
        server = self.active_server()
        return None if self.lifecycle.lacks_address or self._may_lack_audience() else server

    async def sender(self, needs_responses: bool = False) -> Running | None:
        """The node through which this process emits. `None` if there is nobody to emit to."""
        sleep = asyncio.sleep if self.is_async else time.sleep
        await process.outlast_exit_drain(lambda seconds: call(sleep, seconds))
        if (server := self.server) and server.is_draining:
            # Earlier messages go first.
            await server.closed()
        if not self._may_act():
            warn_once("the parent process of the debug mode does not emit, as its child does")
            return None
        if self.lifecycle.is_server:
            server = await self.joined()
            self._early_emits += self.lifecycle.lacks_address
            if self._may_lack_audience() and self._listeners.known and _web.is_in_request():
                self._has_checked_audience = True
                if server.is_alone():
                    warn_once(NO_AUDIENCE)
            return server
        return await self._emitter(needs_responses)

    async def watcher(self) -> Server | None:
        """Only a server can watch presence, so this is a `start` wherever a web server may run."""
        process.check_fork()
        if self._application and not self.lifecycle.is_server and not process.is_child_of_worker:
            self.report(lambda: self.lifecycle.on_emit(bool(_web.find(self).listeners())))
        if (server := self.server) and server.is_draining:
            await server.closed()
        return await self.joined() if self.lifecycle.is_server else None

    async def claimant(self) -> Server | None:
        """The server, if this process is a web worker that has not stopped."""
        process.check_fork()
        if not (self._may_act() and self.lifecycle.is_server):
            return None
        server = await self.joined()
        deadline = time.monotonic() + CLAIM_BIND_SECONDS
        # Before the bind, each of the workers would find itself alone.
        while self.lifecycle.lacks_address and time.monotonic() < deadline:
            await server.node.runtime.sleep(STEP_SECONDS)
        return await self.joined() if self.lifecycle.is_server else None

    async def flush(self, timeout: float) -> None:
        server = self.server
        lost = await self.job.flush(timeout)
        if server and server.is_ready and not server.is_closed:
            await server.flush(timeout)
        self.shutdown.raise_drain_error()
        if lost:
            raise LostError(f"{lost} messages for servers were lost")

    async def serve(self, internals: Internals, environ: Environ) -> Server | None:
        """The server for a Socket.IO request. `None` if the application has stopped it."""
        server = self.server
        lifecycle = self.lifecycle
        if "sid=" in environ.get("QUERY_STRING", ""):
            if lifecycle.phase is Phase.STOPPED:
                return None
            is_current = server and server.namespaces.internals is internals
            if server and is_current and server.is_ready and lifecycle.has_requests:
                return server
        await self.switch_to(internals)
        self._review_application(is_final=True)
        while True:
            arrived_on = self._arrived_on(_web.local_address(environ))
            if self._server and lifecycle.may_move:
                # It can move only before its first client.
                await self.joined()
            with self.lock:
                step = lifecycle.on_request(arrived_on)
            if step is Step.REFUSE:
                return None
            if step is not Step.RESTART:
                joined = await self.joined()
                if server is None and joined.node.native.is_container():
                    warn_once(LATE_CONTAINER)
                return joined
            await self.shutdown.stop()

    async def switch_to(self, internals: Internals) -> None:
        """Stops a server whose Socket.IO server has a successor, as happens in tests."""
        if (server := self.server) and server.namespaces.internals is not internals:
            await self.shutdown.stop()
        self.internals = internals

    def is_accepting(self) -> bool:
        lifecycle = self.lifecycle
        return lifecycle.phase is Phase.SERVING and (self._is_booted or lifecycle.has_requests)

    def has_state(self) -> bool:
        return self.options.keep_missed or bool(self.handlers.server)

    def serves_here(self) -> bool:
        server = self.server
        return self.options.handle_shutdown and server is not None and server.node.runtime.enter()

    def on_hook(self, patience: float) -> None:
        self.report(self.lifecycle.on_start)
        self._retry_until = time.monotonic() + patience

    async def boot(self, is_wanted: Callable[[], bool]) -> bool:
        try:
            if self.lifecycle.is_server:
                await self.joined(is_wanted)
        except StartError as error:
            if is_wanted():
                logger.error("roomcast cannot start: %s", error)
                return False
        finally:
            self._retry_until = 0
        self._is_booted = True
        return True

    def has_clients(self) -> bool:
        server = self.active_server()
        return server is not None and server.serving.has_clients()

    async def release_clients_of_closed_ports(self) -> None:
        server = self.active_server()
        # A handler would wait for its own connection, and be cancelled with it.
        if server and server.serving.has_clients() and not is_in_handler():
            self._watch_web_server(server, bind_deadline=0)
            if self.lifecycle.phase is Phase.CLOSED:
                await server.release_clients()

    def before_exit(self) -> None:
        self.shutdown.before_exit()

    def on_exit(self) -> None:
        self.shutdown.on_exit()

    def on_fork(self) -> None:
        if self._server:
            self._server.abandon()
        self.lock = threading.RLock()
        self.lifecycle.on_fork()
        self._reset()
        self.job = Job(self.options, self.is_async)
        if self.internals:
            self.internals.rename_in_admin_ui(self.host_id, _host_id())
        self.host_id = _host_id()

    @property
    def listening(self) -> Addresses:
        return self._listeners.listening

    def active_server(self) -> Server | None:
        server = self.server
        return server if server and server.is_ready and not server.is_draining else None

    def report(self, fact: Callable[[], object]) -> None:
        process.check_fork()
        with self.lock:
            fact()

    def forget(self, server: Server) -> None:
        with self.lock:
            if self._server is not server:
                return
            self._reset()
        server.close()
        self.shutdown.release_signals()

    def _may_act(self) -> bool:
        """False in the parent of a reloader. In a web worker, the call is evidence for a server."""
        if self._application and not self.lifecycle.is_server:
            found = _web.find(self)
            if found.is_reloader:
                return False
            if found.is_worker and not process.is_child_of_worker and self.lifecycle.may_infer:
                self.report(lambda: self.lifecycle.on_emit(bool(found.listeners())))
        return True

    def _may_lack_audience(self) -> bool:
        return not self._has_checked_audience and self.lifecycle.may_move

    async def _emitter(self, needs_responses: bool) -> Running | None:
        emitter = await self.job.open(self.codec, self._emitter_keys)
        if emitter is None:
            if self._application is None:
                raise StartError(NO_SERVERS)
            if not needs_responses:
                self.job.drop(LAST_SERVER if self.job.follows_server else TOO_EARLY)
            return None
        if not (self._application or emitter.node.native.has_seeds) and self._fixed_keys() is None:
            _applications.warn_if_ambiguous()
        if emitter.node.native.has_no_servers():
            return None if needs_responses else emitter
        # Under an unknown web server, the cluster may have no server until its first client comes.
        if not emitter.is_linked and (
            needs_responses or self._application is None or not self._may_be_worker()
        ):
            await self.job.link(emitter)
        return emitter

    def _may_be_worker(self) -> bool:
        return self.lifecycle.may_infer and bool(_web.find(self).listeners())

    def _emitter_keys(self) -> list[str]:
        application = self._application or _applications.newest()
        if (keys := self._fixed_keys()) is not None or application is None:
            return keys or []
        return application.keys(listeners.bound(_web.find(self).listeners()), is_server=False)

    def _review_application(self, is_final: bool = False) -> None:
        """A lazy factory may start its manager before it stores the application."""
        application = self._application
        if application and application.candidate and self._fixed_keys() is None:
            with self.lock:
                application.review(is_final)
            if self._listeners.known:
                application.warn_if_apart()

    def _fixed_keys(self) -> list[str] | None:
        """`None` if the keys depend on the web server's addresses."""
        if not self.options.find_workers:
            return []
        return ["named"] if self._cluster_name() else None

    def _cluster(self) -> str:
        return self._cluster_name() or "roomcast"

    def _cluster_name(self) -> str:
        """Empty if the option and the variable are unset or blank."""
        option = plain(self.options.engine.get("cluster") or "")
        return option or plain(os.environ.get("ROOMCAST_CLUSTER", ""))

    def _launch(self) -> Server:
        assert self.internals
        self._listeners.known = self._web_listeners()
        addresses = listeners.bound(self._listeners.known)
        fixed = self._fixed_keys()
        self._keys = fixed or []
        if fixed is None and (application := self._application):
            self._keys = application.server_keys = application.keys(addresses, is_server=True)
            self._application_name = application.name
            if addresses:
                application.warn_if_apart()
        engine: dict[str, object] = {"id": self._moved_id} if self._moved_id else {}
        if others := set(_clusters) - {self._cluster()}:
            engine["createdClusters"] = sorted(others)
        if fixed is None and self._application:
            engine["script"] = self._application.script(addresses)
        self._moved_id = None
        self.shutdown.on_launch()
        self.job.forget_unheard()
        node = create_node(self.options, False, self._runtime(), workerKeys=self._keys, **engine)
        self.lifecycle.on_launch(addresses, fixed is None and not node.native.has_seeds)
        _web.hook()
        return Server(node, self.codec, self.internals, self.handlers, self.options)

    def _runtime(self) -> type[Runtime]:
        assert self.internals
        if self.is_async:
            return Asyncio
        mode = self.internals.eio.async_mode
        if mode == "eventlet" and not sys.modules["eventlet"].patcher.is_monkey_patched("thread"):
            raise StartError(
                "eventlet works only after eventlet.monkey_patch(): call that first, or set "
                'async_mode="threading"'
            )
        return Gevent if mode in ("gevent", "gevent_uwsgi") else Threads

    def _web_listeners(self) -> list[Listener]:
        return self._listeners.with_requested(_web.find(self).listeners(only_polled=self.is_async))

    def _arrived_on(self, local: int | str | None) -> Addresses:
        """Looks each port or path up only once while the server is serving."""
        is_known = self._listeners.has_looked_up(local)
        if is_known and self.lifecycle.has_requests and self.lifecycle.phase is not Phase.CLOSED:
            return NOWHERE
        found = self._listeners.look_up(local, self._web_listeners)
        with self.lock:
            self._listeners.add(found)
        return listeners.listening(found)

    def _begin_serving(self, server: Server) -> None:
        with server.node.lock:
            if server.is_ready:
                return
            server.begin_serving(self.pushes)
            server.node.native.set_listening(bool(self._listeners.listening))
            bind_deadline = time.monotonic() + BIND_SECONDS
            server.node.tickers.append(lambda: self._watch_web_server(server, bind_deadline))
            server.node.tickers.append(lambda: self.on_tick(server))
            server.node.tickers.append(ThreadPoolWatch(server.node.log).tick)
            server.is_ready = True
        # A signal may come before the first tick.
        self._watch_web_server(server, bind_deadline)

    def _watch_web_server(self, server: Server, bind_deadline: float) -> None:
        lifecycle = self.lifecycle
        if not lifecycle.has_listened or (lifecycle.may_move and time.monotonic() < bind_deadline):
            self._follow_address(server)
        if server.is_draining:
            return
        with self.lock:
            self._listeners.refresh()
            listening = self._listeners.listening
            if listening and not lifecycle.has_listened:
                with contextlib.suppress(Error):  # it is draining
                    server.node.native.set_listening(True)
            step = lifecycle.on_listeners(listening)
            if lifecycle.awaits_signal and self.shutdown.is_signalled():
                step = lifecycle.on_signal()
        if step is Step.LEAVE and not server.is_closing_ports:
            server.node.runtime.spawn(self.shutdown.leave(server))

    def _follow_address(self, server: Server) -> None:
        """The engine cannot change its keys and its secret, so a server moves by a restart."""
        found = self._web_listeners()
        self._review_application()
        with self.lock:
            if server.is_draining:
                return
            self._listeners.add(found)
            step = self.lifecycle.on_bind(listeners.bound(found), server.is_alone())
            if self._application and self._application.name != self._application_name:
                step = self.lifecycle.on_rename()
            if step is Step.NONE:
                return
            self._moved_id = members_of(server.node)[0].id
            server.is_moving = server.is_draining = True
        server.node.runtime.spawn(self._move(server))

    async def _move(self, old: Server) -> None:
        early_emits = self._early_emits
        watches = old.watches.pack()
        with contextlib.suppress(Error):
            await old.drain()
        self.forget(old)
        if self.lifecycle.phase is not Phase.SERVING:
            return
        server = await self.joined()
        server.watches.unpack(watches)
        if early_emits and not server.is_alone():
            logger.warning(
                "%s emits or queries from before the web server had its address have missed the "
                "other workers: give the manager a `cluster` name",
                early_emits,
            )

    def _reset(self) -> None:
        self._server = None
        self._listeners.reset(keeps_requested=self.lifecycle.is_server)
        self._early_emits = 0
        if not self.lifecycle.is_server:
            self._is_booted = False


def _host_id() -> str:
    return f"{socket.gethostname()}-{os.getpid()}"
