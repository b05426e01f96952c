"""The client managers. Both have the same methods, which are coroutines in `AsyncManager`."""

import asyncio
import inspect
import logging
import sys
from collections.abc import Callable, Hashable, Iterable, Sequence
from datetime import datetime
from typing import Any, Literal, TypeVar

import socketio

from . import _disconnects, _options, _trial
from ._adapter import Adapter
from ._cluster import Cluster
from ._events import ClusterEvent, Member, ServerHandler
from ._lifecycle.core import Core
from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList
from ._private import Internals
from ._replay import Verdict
from ._rooms import Rooms
from ._runtime import run
from ._seeds import SeedFunction
from ._sessions.codec import codec_for
from ._sessions.hooks import ServerHooks

_OnClusterEvent = TypeVar("_OnClusterEvent", bound=Callable[[ClusterEvent], object])
_OnServerEvent = TypeVar("_OnServerEvent", bound=Callable[[str, Any], object])


class _Base:
    def __init__(
        self,
        *,
        write_only: bool = False,
        keep_missed: bool = False,
        cluster: str | None = None,
        secret: str | None = None,
        seeds: str | Iterable[str] | SeedFunction | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        failure_domain: str | None = None,
        rebalance: str | Literal[False] | None = None,
        id: str | None = None,
        also_accept: str | Sequence[str] | None = None,
        memory_bytes: int | str | None = None,
        client_memory_bytes: int | str | None = None,
        max_frame_bytes: int | str | None = None,
        queue_bytes: int | str | None = None,
        reconnect_on_loss: bool | None = None,
        callback_timeout: float = 300,
        find_workers: bool = True,
        handle_shutdown: bool = True,
        batch_writes: bool = True,
        yield_on_emit: bool = False,
        auto_flush: bool = True,
        serializer: str | type = "default",
        json: Any = None,
        logger: "logging.Logger | logging.LoggerAdapter[Any] | None" = None,
    ) -> None:
        """Creates a manager. The workers of one application on one machine need no arguments.

        Each argument from `cluster` to `reconnect_on_loss` overrides the matching environment
        variable, such as `ROOMCAST_CLUSTER`. The default applies if neither is set. A size is a
        number of bytes, or a string such as `"64MiB"`. `docs/reference.md` lists the variables that
        have no argument.

        An invalid setting, such as a short secret, raises `StartError` when the manager starts.

        Args:
            write_only: Whether this is the manager of a job or script, which has no clients. It
                needs the servers' `cluster` name on one machine, or else their `secret` and
                `seeds`. It can emit, count and list clients, and send server events, but cannot
                watch presence. Such managers with equal settings share a connection, and may be
                created before a fork.
            keep_missed: Whether to keep broadcasts in the replay log, for `rejoin`. Set it on all
                servers and jobs.
            cluster: The cluster name: 1 to 63 letters, digits or `-`, case-insensitive. Servers of
                other clusters are rejected. Without a secret, all of this user's processes on this
                machine that use the same cluster name form a cluster. Default: `"roomcast"`, but
                then only processes that listen on the same address find each other without seeds.
            secret: The cluster secret: 32 to 1,024 bytes in hexadecimal, as `roomcast keygen`
                prints it. Default: without `listen` and `seeds`, the workers on one machine share a
                generated one.
            seeds: Where to look for other servers, each as `host:port` or `host:first-last`. A
                string may hold several, separated by commas. A server ignores its own address, so
                all can have the same list. It can also be a plain or async function that returns
                the current list. That is called every few seconds, and a plain one may block. If it
                fails, the last list stays in use. A list can be any iterable, such as a set or a
                generator. `docs/networks.md` has the rules. Default: none.
            listen: The UDP address for other servers: `ip:port`, or `:port` for all IPv4 addresses.
                With a range such as `0.0.0.0:7946-7953`, each worker takes the first free port.
                Allow two ports per worker, because old and new workers overlap during a reload.
                Default: any free port. Workers with a generated secret use only the loopback
                interface.
            advertise: The address that other servers dial: `ip:port` or `ip`. Default: `POD_IP`,
                else the listen address, or for `0.0.0.0` the local address that routes to a seed.
            failure_domain: The name of the machine or zone with which this server can fail: 1 to
                253 bytes, without control characters. With `keep_missed`, a message's replica is in
                another domain, and a domain that stays cut off from two or more others is fenced:
                its flushes fail, and returning clients are told `lost`. Servers with one IP address
                are always in one domain. Default: none, so servers are compared by their IP
                addresses, and never fenced.
            rebalance: Turns on rebalancing among the servers with this pool name, which must be
                behind one load balancer: 1 to 63 letters, digits, `-`, `_` or `.`. A worker with
                clearly more clients than its pool's mean then slowly closes its oldest ones, and
                they reconnect. `False` turns it off. Default: off.
            id: The server id, unique in the cluster: 1 to 63 letters, digits, `-`, `_` or `.`.
                Default: `POD_NAME`, else a random one.
            also_accept: Additional secrets to accept during a rotation. Default: none.
            memory_bytes: The memory for all messages to other servers. At the limit, the oldest
                messages in the longest queue are dropped and reported as lost. Default: 64 MiB,
                and 512 MiB in a job.
            client_memory_bytes: The memory for the backlog of this worker's slow clients. At the
                limit, the client with the longest backlog is disconnected. Default: 64 MiB, and
                for clients that keep reading an eighth of the container's memory, up to 512 MiB.
            max_frame_bytes: The largest message between servers, including its room names: from
                16 MiB to 1 GiB. Use the same value on all servers. Default: 16 MiB.
            queue_bytes: The memory for messages from other servers that wait while this worker is
                blocked. Further ones are dropped and reported as lost. Default: 64 MiB.
            reconnect_on_loss: Whether clients without replay are reconnected after they may have
                missed messages, so that they load their state again. Default: true.
            callback_timeout: How many seconds the callback of an emit waits for a client of another
                worker. The server's `call` has its own timeout.
            find_workers: Whether to look for the application's other workers on this machine.
            handle_shutdown: Whether the manager shuts down with the web server. Otherwise call
                `stop`.
            batch_writes: Whether a WebSocket client gets all messages of one turn of the event loop
                in one write, under uvicorn and gevent. It receives the same packets either way.
            yield_on_emit: Under gevent, whether an emit to a quiet room yields until long-polling
                clients and large messages are written. Other handlers can then run during an emit.
            auto_flush: Whether each emit of a job waits up to 2 s for the servers' confirmation,
                and logs a warning if none arrives. Later emits skip a silent server until it has
                confirmed something. For many messages, pass `False` and call `flush` at the end. A
                normal exit also flushes, for up to 5 s.
            serializer: For a manager without a server, the servers' serializer: `"default"`,
                `"msgpack"` or a packet class. All servers and jobs must use the same one.
            json: For a manager without a server, the servers' JSON module, with `dumps` and
                `loads`. Default: that of python-socketio.
            logger: The logger for python-socketio's messages about this manager, as with its own
                managers. roomcast's log belongs to the whole process, and always goes to the logger
                `roomcast`. Default: the server's logger.

        Raises:
            TypeError: If an argument that takes a string, or a list of them, gets another type.
            ValueError: If a size cannot be parsed, or `callback_timeout` or `serializer` is
                invalid.
        """
        super().__init__()
        self.logger = logger
        """The logger for python-socketio's messages about this manager, or `None`."""
        engine: dict[str, object] = {
            "cluster": _options.text("cluster", cluster),
            "secret": _options.text("secret", secret),
            **_options.seeds(seeds),
            "listen": _options.text("listen", listen),
            "advertise": _options.text("advertise", advertise),
            "failureDomain": _options.text("failure_domain", failure_domain),
            "rebalance": "false" if rebalance is False else _options.text("rebalance", rebalance),
            "id": _options.text("id", id),
            "alsoAccept": _options.texts("also_accept", also_accept),
            "memoryBytes": _options.size("memory_bytes", memory_bytes),
            "clientMemoryBytes": _options.size("client_memory_bytes", client_memory_bytes),
            "maxFrameBytes": _options.size("max_frame_bytes", max_frame_bytes),
            "reconnectOnLoss": None if reconnect_on_loss is None else bool(reconnect_on_loss),
            "keepMissed": bool(keep_missed),
            "queueBytes": _options.size("queue_bytes", queue_bytes),
        }
        options = _options.Options(
            engine=engine,
            seed_function=seeds if callable(seeds) else None,
            codec=codec_for(serializer, json),
            keep_missed=keep_missed,
            write_only=write_only,
            auto_flush=auto_flush,
            find_workers=find_workers,
            handle_shutdown=handle_shutdown,
            batch_writes=batch_writes,
            yield_on_emit=yield_on_emit,
            callback_timeout=_options.seconds("callback_timeout", callback_timeout),
        )
        is_async = isinstance(self, socketio.AsyncManager)
        self._core = Core(options, is_async, sys._getframe(1).f_code.co_filename)
        self._adapter = Adapter(self._core)
        self._cluster = Cluster(self._adapter)

    @property
    def host_id(self) -> str:
        """The name of this worker in the Admin UI, by default its host name and process id.

        It is not the server id, which is `members()[0].id`.
        """
        return self._core.host_id

    @host_id.setter
    def host_id(self, name: str) -> None:
        self._core.host_id = name

    def set_server(self, server: Any) -> None:
        """Attaches the manager to its server. python-socketio calls this.

        If a framework has created its server without this manager, set the server's `manager`, and
        call this before the first client connects.

        Args:
            server: The server that was given this manager as its `client_manager`.

        Raises:
            TypeError: If a `socketio.AsyncServer` has a `Manager`, or any other server has an
                `AsyncManager`.
            StartError: If the installed python-socketio is not supported.
        """
        socketio.Manager.set_server(self, server)
        if inspect.iscoroutinefunction(server.emit) != self._core.is_async:
            raise TypeError(
                "socketio.AsyncServer needs roomcast.AsyncManager, and other servers need "
                "roomcast.Manager"
            )
        internals = Internals(server, self._core.is_async)
        _trial.check(self._core.is_async, server.eio.async_mode)
        internals.install(ServerHooks(self._adapter, internals))
        self._adapter.attach(internals)

    def pre_disconnect(self, sid: str, namespace: str) -> Any:
        """Marks a client as disconnecting. Only python-socketio calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace.

        Returns:
            The client's Engine.IO session id.
        """
        with self._adapter.locked():
            if found := self._adapter.find(sid, namespace):
                found[0].native.disconnecting(found[1].number)
            return socketio.Manager.pre_disconnect(self, sid, namespace)

    def get_rooms(self, sid: str, namespace: str) -> list[Hashable]:
        """Lists the rooms of a client of this worker. The server's `rooms` calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace.

        Returns:
            Its rooms, including the room named after its `sid`. Empty for a client of another
            worker.

        Example:
            ```python
            print(manager.get_rooms(sid, "/"))
            ```
        """
        found = self._adapter.find(sid, namespace)
        return list(found[1].rooms.values()) if found else []

    def set_data(self, sid: str, data: Any, namespace: str | None = None) -> None:
        """Sets a client's data, which all servers see in `clients` and in presence lists.

        Args:
            sid: The session id of a client of this worker.
            data: A JSON value of at most 16,384 bytes, which replaces the previous one. Presence
                lists read their `key` and `fields` from a dict.
            namespace: The client's namespace. By default, it is looked up.

        Raises:
            KeyError: If the client is not connected to this worker.
            TypeError: If JSON cannot represent `data`.
            ValueError: If `data` contains NaN or infinity.
            Error: If `data` is too large, or has more than 256 levels of lists and dicts.

        Example:
            ```python
            @sio.event
            def connect(sid, environ, auth):
                manager.set_data(sid, {"user": auth["user"]})
            ```
        """
        self._cluster.set_data(sid, data, namespace)

    def exempt_from_rebalancing(
        self, sid: str, is_exempt: bool = True, namespace: str | None = None
    ) -> None:
        """Keeps rebalancing from closing a client, for example during a call.

        It applies to the client's connection with all its namespaces, and ends with that
        connection. A shutdown still closes the client. It also postpones the reconnect after lost
        messages. It has no effect if the client is not connected to this worker.

        Args:
            sid: The session id of a client of this worker.
            is_exempt: `False` lets rebalancing close the client again.
            namespace: The client's namespace. By default, it is looked up.

        Example:
            ```python
            @sio.event
            def call(sid):
                manager.exempt_from_rebalancing(sid)
            ```
        """
        self._cluster.exempt(sid, bool(is_exempt), namespace)

    def inform_presence(
        self,
        event: str,
        rooms: Rooms | None = None,
        *,
        prefix: str | None = None,
        key: str | None = None,
        fields: Sequence[str] | None = None,
        namespace: str | None = None,
    ) -> None:
        """Pushes the presence list of each selected room to the clients in that room.

        Clients read it with `listPresence` in JavaScript, or `list_presence` in Python. Call this
        on every server, before or after its start. A second call with the same event and namespace
        replaces the first. See `docs/presence.md`.

        Args:
            event: The name of the event that carries the lists.
            rooms: One room or several.
            prefix: Selects the rooms whose names begin with this string.
            key: The field of the clients' data that groups them into entries. Clients without a
                string or a number there are left out. By default, the key is the `sid`.
            fields: The data fields to send as an entry's value, taken from one of its clients. By
                default, the value is the entry's number of clients. Integers beyond 64 bits are
                rounded, and a field that is nested more than 127 levels deep is left out.
            namespace: The namespace of the rooms, by default `/`.

        Raises:
            ValueError: If both `rooms` and `prefix` are missing.
            TypeError: If `prefix` or `key` is not a string, or `fields` are not strings.
            Error: If `event` is a reserved name, such as `disconnect`.

        Example:
            ```python
            manager.inform_presence("people", "lobby", key="user")
            manager.inform_presence("cards", prefix="team:", key="user", fields=["colour"])
            ```
        """
        self._cluster.inform(event, rooms, prefix, key, fields, namespace)

    def members(self) -> list[Member]:
        """Lists the servers of the cluster, as this one sees them. It sends no request.

        Returns:
            The servers, this one first. Empty in a job, and until this server has joined.

        Example:
            ```python
            live = [member.id for member in manager.members() if member.state == "live"]
            ```
        """
        return self._cluster.members()

    def on_cluster_event(self, handler: _OnClusterEvent) -> _OnClusterEvent:
        """Registers a handler for servers that join, change state or leave, and for lost messages.

        Handlers run one at a time, in the order of the events. An exception is logged. Without a
        handler, a worker reconnects its clients without replay after a loss. With one, that is up
        to the application: see `docs/recipes.md`.

        Args:
            handler: Gets each `ClusterEvent`. With an `AsyncManager`, it may be a coroutine
                function.

        Returns:
            The same handler, so this method is a decorator.

        Example:
            ```python
            @manager.on_cluster_event
            def on_cluster_event(event):
                if event.type == "lost":
                    print(f"lost {event.messages} messages to or from {event.server}")
            ```
        """
        self._core.handlers.cluster.append(handler)
        return handler

    def on_server_event(
        self, event: str, namespace: str | None = None
    ) -> Callable[[_OnServerEvent], _OnServerEvent]:
        """Registers the handler for an event from `emit_to_servers` or `call_servers`.

        The handler gets the sender's id and the data. Several arguments from Node.js arrive as a
        list. Its result, a JSON value, is the response to `call_servers`. If an event has several
        handlers, all of them run, and the first one's result is the response. With an
        `AsyncManager`, a handler may be a coroutine function.

        Handlers run one at a time, in the order of the events, so start a task for slow work. An
        exception is logged, and the caller gets an `IncompleteError`. A client that enters a room
        within a second of the event gets the sender's messages from the event on. See
        `docs/recipes.md`.

        Args:
            event: The name of the event.
            namespace: The namespace of the event, by default `/`.

        Returns:
            A decorator, which returns the handler unchanged.

        Raises:
            TypeError: If `event` is not a string, as when the decorator lacks its parentheses.

        Example:
            ```python
            @manager.on_server_event("add")
            def add(server, numbers):
                return sum(numbers)
            ```
        """
        if not isinstance(event, str):
            raise TypeError(
                "on_server_event needs the name of the event, as in "
                '@manager.on_server_event("reload")'
            )

        def register(handler: _OnServerEvent) -> _OnServerEvent:
            self._cluster.add_server_handler(ServerHandler(namespace or "/", event, handler))
            return handler

        return register

    def _accept(self, sid: str | None, namespace: str) -> str | None:
        if sid and (found := self._adapter.find(sid, namespace)):
            found[0].native.accept(found[1].number)
        return sid


class AsyncManager(_Base, socketio.AsyncManager):  # type: ignore[misc]
    """The client manager for `socketio.AsyncServer`.

    It sends each broadcast directly to the servers that have members in its rooms, and forwards
    each request to the worker that owns its session. `Manager` takes the same arguments, and has
    the same methods without `await`.

    Create all managers at startup, in the same order in every worker. A manager that is created
    later needs its own `cluster` name, unless a lazy factory keeps it in a global variable.

    Example:
        ```python
        import roomcast
        import socketio

        manager = roomcast.AsyncManager(keep_missed=True)
        sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
        app = socketio.ASGIApp(sio)
        ```

        A job emits without a server. Here, the servers have `ROOMCAST_CLUSTER=chat`:

        ```python
        manager = roomcast.AsyncManager(write_only=True, cluster="chat", keep_missed=True)
        await manager.emit("said", "the report is ready", to="lobby")
        ```
    """

    async def start(self) -> None:
        """Joins the cluster now. It has no effect if the manager has already joined.

        Under uvicorn, and under gunicorn except with `-k asgi`, a worker joins when it starts.
        Otherwise it joins at the first Socket.IO request, emit or presence watch, and a request
        fails if the start does. Call this at the application's startup to be reachable earlier, for
        jobs, server events or the status port.

        With a function as `seeds`, it waits up to 12 s until the server is ready. After that,
        Socket.IO handshakes get status 503 until it is.

        Raises:
            StartError: If a setting is wrong or missing, or the UDP port is in use.

        Example:
            ```python
            await manager.start()
            print("joined as", manager.members()[0].id)
            ```
        """
        await self._core.start()

    async def stop(self) -> None:
        """Disconnects this worker's clients in batches, drains its queues, and leaves the cluster.

        Running handlers finish first. The worker then refuses clients until `start`, and emits and
        asks as a job does. With `handle_shutdown=True`, the default, a graceful shutdown needs no
        such call. `docs/shutdown.md` has the time limits.

        Example:
            ```python
            await manager.stop()
            ```
        """
        await self._core.shutdown.stop(for_good=True)

    async def flush(self, timeout: float = 20) -> None:
        """Waits until the receiving servers have confirmed the messages emitted so far.

        In a server, call it between an emit and the acknowledgement to the message's author. With
        `keep_missed`, no crash of a single server or host can then leave a client with a complete
        replay but without the message. It takes one round trip, which concurrent calls share. See
        `docs/contract.md`.

        In a job with `auto_flush=False`, call it after the last emit.

        Args:
            timeout: How many seconds to wait for the other servers. After a job's long burst,
                `stop` waits for as long as they make progress.

        Raises:
            LostError: After `timeout`, if a message was lost since the last flush, or if this
                server is fenced: see `failure_domain`.
            ValueError: If `timeout` is not a positive number.

        Example:
            ```python
            @sio.event
            async def say(sid, text):
                await sio.emit("said", text, to="lobby")
                await manager.flush()
                return "ok"
            ```
        """
        await self._core.flush(_options.seconds("timeout", timeout))

    async def emit(
        self,
        event: str,
        data: Any = None,
        namespace: str | None = None,
        room: Rooms | None = None,
        skip_sid: str | Sequence[str] | None = None,
        callback: Callable[..., object] | None = None,
        to: Rooms | None = None,
        ignore_queue: bool = False,
        **kwargs: Any,
    ) -> None:
        """Emits an event to clients on all servers.

        A job calls this directly, and a server through its own `emit`. An event with a reserved
        name, such as `disconnect`, is dropped with a warning.

        In a job, it waits for the servers' confirmation: see `auto_flush`. While no server runs,
        messages are retained for 15 s, with a warning.

        Args:
            event: The name of the event.
            data: The event's argument. A tuple is sent as several arguments, and `None` as none.
            namespace: The namespace of the recipients, by default `/`.
            room: The same as `to`, which takes precedence.
            skip_sid: The session id of a client to leave out, or several. A room's name leaves out
                its members.
            callback: Gets the arguments of each recipient's acknowledgement. It waits for a client
                of another worker for `callback_timeout` seconds. If too many callbacks wait, the
                oldest callback of the client or room that has the most is dropped and logged. For
                a client of another worker, it runs without that client's context variables.
            to: A session id, a room, or several of them. By default, the whole namespace. An empty
                list reaches nobody here, but the server's `emit` treats it as the whole namespace.
            ignore_queue: Whether to reach only the clients of this worker.
            **kwargs: Ignored, as in python-socketio.

        Raises:
            TypeError: If the serializer cannot encode `data`, or a room is not hashable.
            StartError: If a job has no way to find the servers, or its first emit finds none at its
                seeds within 10 s.
            Error: If the message exceeds `max_frame_bytes`, and another server needs it.

        Example:
            ```python
            await manager.emit("said", "hello", to="lobby")
            await manager.emit("moved", (3, 4), to=["team:red", "team:blue"], skip_sid=sid)
            ```
        """
        has_yielded = await self._adapter.emit(
            event, data, namespace, room if to is None else to, skip_sid, callback, ignore_queue
        )
        # A loop of emits must let the clients' writers run.
        if not has_yielded:
            await asyncio.sleep(0)

    async def enter_room(
        self, sid: str, namespace: str | None, room: Hashable, eio_sid: str | None = None
    ) -> None:
        """Adds a client of any server to a room, without a replay.

        The server's `enter_room` calls this. For a client of another worker, the command goes to
        that worker. An unknown client is ignored.

        Args:
            sid: The client's session id.
            namespace: The client's namespace. `None` is `/`.
            room: The room, which is any hashable value: see `Rooms`.
            eio_sid: Ignored. It is part of python-socketio's signature.

        Example:
            ```python
            await manager.enter_room(sid, "/", "lobby")
            ```
        """
        await self._adapter.enter_room(sid, namespace, room)

    async def leave_room(self, sid: str, namespace: str | None, room: Hashable) -> None:
        """Removes a client of any server from a room. The server's `leave_room` calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace. `None` is `/`.
            room: The room.

        Example:
            ```python
            await manager.leave_room(sid, "/", "lobby")
            ```
        """
        await self._adapter.leave_room(sid, namespace, room)

    async def close_room(self, room: Hashable, namespace: str | None = None) -> None:
        """Removes all clients from a room, on all servers. The server's `close_room` calls this.

        Args:
            room: The room.
            namespace: The namespace of the room, by default `/`.

        Raises:
            ValueError: If `room` is the session id of a client of this worker.

        Example:
            ```python
            await manager.close_room("game:7")
            ```
        """
        await self._adapter.close_room(room, namespace)

    async def rejoin(
        self,
        sid: str,
        room: Rooms,
        namespace: str | None = None,
        *,
        since: datetime | float | None = None,
    ) -> Verdict:
        """Adds a client to rooms, and replays the broadcasts that it has missed there.

        Call it instead of `enter_room`, usually in the connect handler. It needs `keep_missed=True`
        and a client with `keepUp` or `keep_up`. Otherwise it is a plain join, and the verdict is
        true although nothing is replayed. The client joins regardless of the verdict. See
        `docs/replay.md`.

        The reason is `pending` if the verdict takes more than 3 s. It is also `pending` for a
        client of another worker, which joins without a replay.

        Args:
            sid: The client's session id.
            room: One room or several. A tuple counts as its items and also as one room, with a
                warning: pass `list(rooms)` or `[room]` instead.
            namespace: The client's namespace. By default, it is looked up for a client of this
                worker, and is `/` for other clients.
            since: A `datetime`, or a Unix time in seconds. Nothing emitted earlier is replayed. For
                example, pass the time when the user was last admitted to the room.

        Returns:
            A verdict that is true if the replay is complete, and otherwise has a `reason`.

        Raises:
            ValueError: If `since` is invalid, for example a Unix time in milliseconds.

        Example:
            ```python
            @sio.event
            async def connect(sid, environ, auth):
                verdict = await manager.rejoin(sid, "lobby")
                if not verdict:
                    print(f"{sid} lacks messages: {verdict.reason}")
            ```
        """
        return await self._adapter.rejoin(sid, room, namespace, since)

    async def count(
        self,
        room: Rooms | None = None,
        namespace: str | None = None,
        *,
        timeout: float | None = None,
    ) -> int:
        """Counts clients on all servers. It also works in a job.

        A client whose disconnect handler is running does not count.

        Args:
            room: One room or several. By default, the whole namespace.
            namespace: The namespace, by default `/`.
            timeout: How many seconds to wait for the other servers. By default, it waits 5 s, and
                also through an outage of up to 15 s of a server with such clients.

        Returns:
            The number of clients.

        Raises:
            IncompleteError: If a server does not respond in time.
            ValueError: If `timeout` is not a positive number.

        Example:
            ```python
            print(await manager.count("lobby"), "clients are in the lobby")
            ```
        """
        return await self._cluster.count(room, namespace, timeout)

    async def clients(
        self,
        room: Rooms | None = None,
        namespace: str | None = None,
        *,
        timeout: float | None = None,
    ) -> list[ClientInfo]:
        """Lists clients on all servers, with their data and rooms. It also works in a job.

        A client whose disconnect handler is running is left out.

        Args:
            room: One room or several. By default, the whole namespace.
            namespace: The namespace, by default `/`.
            timeout: How many seconds to wait for the other servers. By default, it waits 5 s, and
                also through an outage of up to 15 s of a server with such clients.

        Returns:
            One entry for each client.

        Raises:
            IncompleteError: If a server does not respond in time.
            ValueError: If `timeout` is not a positive number.

        Example:
            ```python
            for client in await manager.clients("lobby"):
                print(client.sid, client.server, client.data)
            ```
        """
        return await self._cluster.clients(room, namespace, timeout)

    async def watch_presence(
        self,
        room: Hashable,
        on_change: Callable[[list[PresenceChange]], object] | None = None,
        *,
        key: str | None = None,
        namespace: str | None = None,
    ) -> PresenceList:
        """Maintains a live list of a room's clients on all servers, until it is closed.

        Call it when the worker starts or later, not at import time. See `docs/presence.md`.

        Args:
            room: One room.
            on_change: Gets each batch of changes after the initial list. Changes are coalesced
                while it runs, and an exception is logged. With an `AsyncManager`, it may be a
                coroutine function.
            key: The field of the clients' data that groups them into entries. Clients without a
                string or a number there are left out. By default, the key is the `sid`.
            namespace: The namespace of the room, by default `/`.

        Returns:
            The live list, which already has the initial `entries`.

        Raises:
            Error: If this process is not a web worker, for example in a job.
            TypeError: If `key` is not a string.

        Example:
            ```python
            def on_change(changes):
                for change in changes:
                    print(change.key, change.type)

            people = await manager.watch_presence("lobby", on_change, key="user")
            print(list(people.entries))
            people.close()
            ```
        """
        return await self._cluster.watch_list(room, on_change, key, namespace)

    async def watch_presence_count(
        self,
        room: Hashable,
        on_change: Callable[[int], object] | None = None,
        *,
        namespace: str | None = None,
    ) -> PresenceCount:
        """Maintains a live count of a room's clients on all servers, until it is closed.

        It is cheaper than `watch_presence`. Call it when the worker starts or later, not at import
        time.

        Args:
            room: One room.
            on_change: Gets each count after the initial one. Changes are coalesced while it runs,
                and an exception is logged. With an `AsyncManager`, it may be a coroutine function.
            namespace: The namespace of the room, by default `/`.

        Returns:
            The live count, which already has its initial value in `count`.

        Raises:
            Error: If this process is not a web worker, for example in a job.

        Example:
            ```python
            visitors = await manager.watch_presence_count("lobby", print)
            print(visitors.count)
            visitors.close()
            ```
        """
        return await self._cluster.watch_count(room, on_change, namespace)

    async def emit_to_servers(
        self, event: str, data: Any = None, namespace: str | None = None
    ) -> None:
        """Emits an event to the `on_server_event` handlers of all other servers.

        It does not wait for the handlers. It also works in a job. See `docs/recipes.md`.

        Args:
            event: The name of the event.
            data: A JSON value.
            namespace: The namespace of the handlers, by default `/`.

        Raises:
            TypeError: If JSON cannot represent `data`.
            ValueError: If `data` contains NaN or infinity.
            Error: If `event` is a reserved name, such as `connection`, `data` has more than 256
                levels of lists and dicts, or the message exceeds `max_frame_bytes`.

        Example:
            ```python
            await manager.emit_to_servers("invalidate", {"user": "Ann"})
            ```
        """
        await self._cluster.emit_to_servers(event, data, namespace)

    async def call_servers(
        self, event: str, data: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> dict[str, Any]:
        """Calls the `on_server_event` handlers of all other servers, and collects their results.

        It also works in a job. See `docs/recipes.md`.

        Args:
            event: The name of the event.
            data: A JSON value.
            namespace: The namespace of the handlers, by default `/`.
            timeout: How many seconds to wait for the other servers.

        Returns:
            The results by server id. A server without a handler has no entry.

        Raises:
            IncompleteError: If a server does not respond in time, or its handler raises or returns
                a value that JSON cannot represent.
            TypeError: If JSON cannot represent `data`.
            ValueError: If `data` contains NaN or infinity, or `timeout` is not a positive number.
            Error: If `event` is a reserved name, such as `connection`, `data` has more than 256
                levels of lists and dicts, or the message exceeds `max_frame_bytes`.

        Example:
            ```python
            for server, total in (await manager.call_servers("add", [1, 2])).items():
                print(server, total)
            ```
        """
        return await self._cluster.call_servers(event, data, namespace, timeout)

    async def claim(self, name: str) -> bool:
        """Takes a free name, and returns whether this worker holds it.

        So a timer that runs in every worker does its work in one. The holder keeps the name until
        it ends, or has not claimed it for 25 hours. While no outage lasts longer than 15 s, at most
        one process holds it. Call it before each run, because another worker takes over only by a
        claim of its own. Node.js and Rust share these names as keys: see `docs/keys.md`.

        Args:
            name: 1 to 256 bytes of UTF-8.

        Returns:
            `False` also before the web server has started and after its end, and with a warning if
            an outage leaves the claim undecided for 20 s.

        Raises:
            TypeError: If `name` is not a string.
            ValueError: If `name` is empty or too long.
            Error: If this manager is `write_only`.

        Example:
            ```python
            if await manager.claim("report"):
                await sio.emit("report", "once for the whole cluster")
            ```
        """
        return await self._cluster.claim(name)

    async def disconnect(self, sid: str, namespace: str | None = None, **kwargs: Any) -> None:
        """Disconnects a client of another worker, or removes a local client from its rooms.

        In a server, use the server's `disconnect`, which also notifies a local client and runs the
        disconnect handler. A job calls this directly.

        Args:
            sid: The client's session id.
            namespace: The client's namespace, by default `/`.
            **kwargs: With `ignore_queue=True`, no other worker is asked. Other arguments are
                ignored.

        Example:
            ```python
            job = roomcast.AsyncManager(write_only=True, cluster="chat")
            await job.disconnect(sid)
            ```
        """
        if kwargs.get("ignore_queue") or self._adapter.find(sid, namespace):
            await super().disconnect(sid, namespace or "/")
        else:
            await self._adapter.disconnect_elsewhere(sid, namespace)

    async def can_disconnect(self, sid: str, namespace: str) -> bool:
        """Passes the disconnect of a remote client to its worker. Only python-socketio calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace.

        Returns:
            Whether the client is connected to this worker, which then has to disconnect it.
        """
        if self._adapter.find(sid, namespace):
            return bool(await super().can_disconnect(sid, namespace))
        await self._adapter.disconnect_elsewhere(sid, namespace)
        return False

    async def connect(self, sid: str, namespace: str) -> str | None:
        """Registers a client's connection to a namespace. Only python-socketio calls this.

        Args:
            sid: The session id from `pre_connect`, or else the client's Engine.IO session id.
            namespace: The namespace.

        Returns:
            The client's session id, or `None` if it cannot connect.
        """
        with self._adapter.locked():
            return self._accept(await super().connect(sid, namespace), namespace)


class Manager(_Base, socketio.Manager):  # type: ignore[misc]
    """The client manager for `socketio.Server` and Flask-SocketIO, with threads or gevent.

    It sends each broadcast directly to the servers that have members in its rooms, and forwards
    each request to the worker that owns its session. `AsyncManager` takes the same arguments, and
    has the same methods for asyncio. In Flask, the `sid` of a client is `request.sid`.

    Create all managers at startup, in the same order in every worker. A manager that is created
    later needs its own `cluster` name, unless a lazy factory keeps it in a global variable.

    Example:
        ```python
        import roomcast
        from flask import Flask
        from flask_socketio import SocketIO

        app = Flask(__name__)
        manager = roomcast.Manager(keep_missed=True)
        socketio = SocketIO(app, async_mode="threading", client_manager=manager)
        ```

        A job emits without a server. Here, the servers have `ROOMCAST_CLUSTER=chat`:

        ```python
        manager = roomcast.Manager(write_only=True, cluster="chat", keep_missed=True)
        manager.emit("said", "the report is ready", to="lobby")
        ```
    """

    def start(self) -> None:
        """Joins the cluster now. It has no effect if the manager has already joined.

        Under uvicorn, and under gunicorn except with `-k asgi`, a worker joins when it starts.
        Otherwise it joins at the first Socket.IO request, emit or presence watch, and a request
        fails if the start does. Call this at the application's startup to be reachable earlier, for
        jobs, server events or the status port.

        With a function as `seeds`, it waits up to 12 s until the server is ready. After that,
        Socket.IO handshakes get status 503 until it is.

        Raises:
            StartError: If a setting is wrong or missing, or the UDP port is in use.

        Example:
            ```python
            manager.start()
            print("joined as", manager.members()[0].id)
            ```
        """
        run(self._core.start())

    def stop(self) -> None:
        """Disconnects this worker's clients in batches, drains its queues, and leaves the cluster.

        Running handlers finish first. The worker then refuses clients until `start`, and emits and
        asks as a job does. With `handle_shutdown=True`, the default, a graceful shutdown needs no
        such call. `docs/shutdown.md` has the time limits.

        Example:
            ```python
            manager.stop()
            ```
        """
        run(self._core.shutdown.stop(for_good=True))

    def flush(self, timeout: float = 20) -> None:
        """Waits until the receiving servers have confirmed the messages emitted so far.

        In a server, call it between an emit and the acknowledgement to the message's author. With
        `keep_missed`, no crash of a single server or host can then leave a client with a complete
        replay but without the message. It takes one round trip, which concurrent calls share. See
        `docs/contract.md`.

        In a job with `auto_flush=False`, call it after the last emit.

        Args:
            timeout: How many seconds to wait for the other servers. After a job's long burst,
                `stop` waits for as long as they make progress.

        Raises:
            LostError: After `timeout`, if a message was lost since the last flush, or if this
                server is fenced: see `failure_domain`.
            ValueError: If `timeout` is not a positive number.

        Example:
            ```python
            @sio.event
            def say(sid, text):
                sio.emit("said", text, to="lobby")
                manager.flush()
                return "ok"
            ```
        """
        run(self._core.flush(_options.seconds("timeout", timeout)))

    def emit(
        self,
        event: str,
        data: Any = None,
        namespace: str | None = None,
        room: Rooms | None = None,
        skip_sid: str | Sequence[str] | None = None,
        callback: Callable[..., object] | None = None,
        to: Rooms | None = None,
        ignore_queue: bool = False,
        **kwargs: Any,
    ) -> None:
        """Emits an event to clients on all servers.

        A job calls this directly, and a server through its own `emit`. An event with a reserved
        name, such as `disconnect`, is dropped with a warning.

        In a job, it waits for the servers' confirmation: see `auto_flush`. While no server runs,
        messages are retained for 15 s, with a warning.

        Args:
            event: The name of the event.
            data: The event's argument. A tuple is sent as several arguments, and `None` as none.
            namespace: The namespace of the recipients, by default `/`.
            room: The same as `to`, which takes precedence.
            skip_sid: The session id of a client to leave out, or several. A room's name leaves out
                its members.
            callback: Gets the arguments of each recipient's acknowledgement. It waits for a client
                of another worker for `callback_timeout` seconds. If too many callbacks wait, the
                oldest callback of the client or room that has the most is dropped and logged. For
                a client of another worker, it runs without that client's context variables.
            to: A session id, a room, or several of them. By default, the whole namespace. An empty
                list reaches nobody here, but the server's `emit` treats it as the whole namespace.
            ignore_queue: Whether to reach only the clients of this worker.
            **kwargs: Ignored, as in python-socketio.

        Raises:
            TypeError: If the serializer cannot encode `data`, or a room is not hashable.
            StartError: If a job has no way to find the servers, or its first emit finds none at its
                seeds within 10 s.
            Error: If the message exceeds `max_frame_bytes`, and another server needs it.

        Example:
            ```python
            manager.emit("said", "hello", to="lobby")
            manager.emit("moved", (3, 4), to=["team:red", "team:blue"], skip_sid=sid)
            ```
        """
        run(
            self._adapter.emit(
                event, data, namespace, room if to is None else to, skip_sid, callback, ignore_queue
            )
        )

    def enter_room(
        self, sid: str, namespace: str | None, room: Hashable, eio_sid: str | None = None
    ) -> None:
        """Adds a client of any server to a room, without a replay.

        The server's `enter_room` calls this. For a client of another worker, the command goes to
        that worker. An unknown client is ignored.

        Args:
            sid: The client's session id.
            namespace: The client's namespace. `None` is `/`.
            room: The room, which is any hashable value: see `Rooms`.
            eio_sid: Ignored. It is part of python-socketio's signature.

        Example:
            ```python
            manager.enter_room(sid, "/", "lobby")
            ```
        """
        run(self._adapter.enter_room(sid, namespace, room))

    def leave_room(self, sid: str, namespace: str | None, room: Hashable) -> None:
        """Removes a client of any server from a room. The server's `leave_room` calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace. `None` is `/`.
            room: The room.

        Example:
            ```python
            manager.leave_room(sid, "/", "lobby")
            ```
        """
        run(self._adapter.leave_room(sid, namespace, room))

    def close_room(self, room: Hashable, namespace: str | None = None) -> None:
        """Removes all clients from a room, on all servers. The server's `close_room` calls this.

        Args:
            room: The room.
            namespace: The namespace of the room, by default `/`.

        Raises:
            ValueError: If `room` is the session id of a client of this worker.

        Example:
            ```python
            manager.close_room("game:7")
            ```
        """
        run(self._adapter.close_room(room, namespace))

    def rejoin(
        self,
        sid: str,
        room: Rooms,
        namespace: str | None = None,
        *,
        since: datetime | float | None = None,
    ) -> Verdict:
        """Adds a client to rooms, and replays the broadcasts that it has missed there.

        Call it instead of `enter_room`, usually in the connect handler. It needs `keep_missed=True`
        and a client with `keepUp` or `keep_up`. Otherwise it is a plain join, and the verdict is
        true although nothing is replayed. The client joins regardless of the verdict. See
        `docs/replay.md`.

        The reason is `pending` if the verdict takes more than 3 s. It is also `pending` for a
        client of another worker, which joins without a replay.

        Args:
            sid: The client's session id.
            room: One room or several. A tuple counts as its items and also as one room, with a
                warning: pass `list(rooms)` or `[room]` instead.
            namespace: The client's namespace. By default, it is looked up for a client of this
                worker, and is `/` for other clients.
            since: A `datetime`, or a Unix time in seconds. Nothing emitted earlier is replayed. For
                example, pass the time when the user was last admitted to the room.

        Returns:
            A verdict that is true if the replay is complete, and otherwise has a `reason`.

        Raises:
            ValueError: If `since` is invalid, for example a Unix time in milliseconds.

        Example:
            ```python
            @sio.event
            def connect(sid, environ, auth):
                verdict = manager.rejoin(sid, "lobby")
                if not verdict:
                    print(f"{sid} lacks messages: {verdict.reason}")
            ```
        """
        return run(self._adapter.rejoin(sid, room, namespace, since))

    def count(
        self,
        room: Rooms | None = None,
        namespace: str | None = None,
        *,
        timeout: float | None = None,
    ) -> int:
        """Counts clients on all servers. It also works in a job.

        A client whose disconnect handler is running does not count.

        Args:
            room: One room or several. By default, the whole namespace.
            namespace: The namespace, by default `/`.
            timeout: How many seconds to wait for the other servers. By default, it waits 5 s, and
                also through an outage of up to 15 s of a server with such clients.

        Returns:
            The number of clients.

        Raises:
            IncompleteError: If a server does not respond in time.
            ValueError: If `timeout` is not a positive number.

        Example:
            ```python
            print(manager.count("lobby"), "clients are in the lobby")
            ```
        """
        return run(self._cluster.count(room, namespace, timeout))

    def clients(
        self,
        room: Rooms | None = None,
        namespace: str | None = None,
        *,
        timeout: float | None = None,
    ) -> list[ClientInfo]:
        """Lists clients on all servers, with their data and rooms. It also works in a job.

        A client whose disconnect handler is running is left out.

        Args:
            room: One room or several. By default, the whole namespace.
            namespace: The namespace, by default `/`.
            timeout: How many seconds to wait for the other servers. By default, it waits 5 s, and
                also through an outage of up to 15 s of a server with such clients.

        Returns:
            One entry for each client.

        Raises:
            IncompleteError: If a server does not respond in time.
            ValueError: If `timeout` is not a positive number.

        Example:
            ```python
            for client in manager.clients("lobby"):
                print(client.sid, client.server, client.data)
            ```
        """
        return run(self._cluster.clients(room, namespace, timeout))

    def watch_presence(
        self,
        room: Hashable,
        on_change: Callable[[list[PresenceChange]], object] | None = None,
        *,
        key: str | None = None,
        namespace: str | None = None,
    ) -> PresenceList:
        """Maintains a live list of a room's clients on all servers, until it is closed.

        Call it when the worker starts or later, not at import time. See `docs/presence.md`.

        Args:
            room: One room.
            on_change: Gets each batch of changes after the initial list. Changes are coalesced
                while it runs, and an exception is logged. With an `AsyncManager`, it may be a
                coroutine function.
            key: The field of the clients' data that groups them into entries. Clients without a
                string or a number there are left out. By default, the key is the `sid`.
            namespace: The namespace of the room, by default `/`.

        Returns:
            The live list, which already has the initial `entries`.

        Raises:
            Error: If this process is not a web worker, for example in a job.
            TypeError: If `key` is not a string.

        Example:
            ```python
            def on_change(changes):
                for change in changes:
                    print(change.key, change.type)

            people = manager.watch_presence("lobby", on_change, key="user")
            print(list(people.entries))
            people.close()
            ```
        """
        return run(self._cluster.watch_list(room, on_change, key, namespace))

    def watch_presence_count(
        self,
        room: Hashable,
        on_change: Callable[[int], object] | None = None,
        *,
        namespace: str | None = None,
    ) -> PresenceCount:
        """Maintains a live count of a room's clients on all servers, until it is closed.

        It is cheaper than `watch_presence`. Call it when the worker starts or later, not at import
        time.

        Args:
            room: One room.
            on_change: Gets each count after the initial one. Changes are coalesced while it runs,
                and an exception is logged. With an `AsyncManager`, it may be a coroutine function.
            namespace: The namespace of the room, by default `/`.

        Returns:
            The live count, which already has its initial value in `count`.

        Raises:
            Error: If this process is not a web worker, for example in a job.

        Example:
            ```python
            visitors = manager.watch_presence_count("lobby", print)
            print(visitors.count)
            visitors.close()
            ```
        """
        return run(self._cluster.watch_count(room, on_change, namespace))

    def emit_to_servers(self, event: str, data: Any = None, namespace: str | None = None) -> None:
        """Emits an event to the `on_server_event` handlers of all other servers.

        It does not wait for the handlers. It also works in a job. See `docs/recipes.md`.

        Args:
            event: The name of the event.
            data: A JSON value.
            namespace: The namespace of the handlers, by default `/`.

        Raises:
            TypeError: If JSON cannot represent `data`.
            ValueError: If `data` contains NaN or infinity.
            Error: If `event` is a reserved name, such as `connection`, `data` has more than 256
                levels of lists and dicts, or the message exceeds `max_frame_bytes`.

        Example:
            ```python
            manager.emit_to_servers("invalidate", {"user": "Ann"})
            ```
        """
        run(self._cluster.emit_to_servers(event, data, namespace))

    def call_servers(
        self, event: str, data: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> dict[str, Any]:
        """Calls the `on_server_event` handlers of all other servers, and collects their results.

        It also works in a job. See `docs/recipes.md`.

        Args:
            event: The name of the event.
            data: A JSON value.
            namespace: The namespace of the handlers, by default `/`.
            timeout: How many seconds to wait for the other servers.

        Returns:
            The results by server id. A server without a handler has no entry.

        Raises:
            IncompleteError: If a server does not respond in time, or its handler raises or returns
                a value that JSON cannot represent.
            TypeError: If JSON cannot represent `data`.
            ValueError: If `data` contains NaN or infinity, or `timeout` is not a positive number.
            Error: If `event` is a reserved name, such as `connection`, `data` has more than 256
                levels of lists and dicts, or the message exceeds `max_frame_bytes`.

        Example:
            ```python
            for server, total in manager.call_servers("add", [1, 2]).items():
                print(server, total)
            ```
        """
        return run(self._cluster.call_servers(event, data, namespace, timeout))

    def claim(self, name: str) -> bool:
        """Takes a free name, and returns whether this worker holds it.

        So a timer that runs in every worker does its work in one. The holder keeps the name until
        it ends, or has not claimed it for 25 hours. While no outage lasts longer than 15 s, at most
        one process holds it. Call it before each run, because another worker takes over only by a
        claim of its own. Node.js and Rust share these names as keys: see `docs/keys.md`.

        Args:
            name: 1 to 256 bytes of UTF-8.

        Returns:
            `False` also before the web server has started and after its end, and with a warning if
            an outage leaves the claim undecided for 20 s.

        Raises:
            TypeError: If `name` is not a string.
            ValueError: If `name` is empty or too long.
            Error: If this manager is `write_only`.

        Example:
            ```python
            if manager.claim("report"):
                sio.emit("report", "once for the whole cluster")
            ```
        """
        return run(self._cluster.claim(name))

    def disconnect(self, sid: str, namespace: str | None = None, **kwargs: Any) -> None:
        """Disconnects a client of another worker, or removes a local client from its rooms.

        In a server, use the server's `disconnect`, which also notifies a local client and runs the
        disconnect handler. A job calls this directly.

        Args:
            sid: The client's session id.
            namespace: The client's namespace, by default `/`.
            **kwargs: With `ignore_queue=True`, no other worker is asked. Other arguments are
                ignored.

        Example:
            ```python
            job = roomcast.Manager(write_only=True, cluster="chat")
            job.disconnect(sid)
            ```
        """
        if kwargs.get("ignore_queue") or self._adapter.find(sid, namespace):
            super().disconnect(sid, namespace or "/")
        else:
            run(self._adapter.disconnect_elsewhere(sid, namespace))

    def can_disconnect(self, sid: str, namespace: str) -> bool:
        """Passes the disconnect of a remote client to its worker. Only python-socketio calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace.

        Returns:
            Whether the client is connected to this worker, which then has to disconnect it.
        """
        if self._adapter.find(sid, namespace):
            return bool(super().can_disconnect(sid, namespace))
        run(self._adapter.disconnect_elsewhere(sid, namespace))
        return False

    def connect(self, sid: str, namespace: str) -> str | None:
        """Registers a client's connection to a namespace. Only python-socketio calls this.

        Args:
            sid: The session id from `pre_connect`, or else the client's Engine.IO session id.
            namespace: The namespace.

        Returns:
            The client's session id, or `None` if it cannot connect.
        """
        with self._adapter.locked():
            if (internals := self._core.internals) and sid in internals.connected_early:
                internals.connected_early.remove(sid)
                return self._accept(sid, namespace)
            return self._accept(super().connect(sid, namespace), namespace)

    # python-socketio changes its lists of pending clients without a lock.

    def pre_connect(self, eio_sid: str, namespace: str) -> Any:
        """Registers a client before its connect handler runs. Only python-socketio calls this.

        Args:
            eio_sid: The client's Engine.IO session id.
            namespace: The namespace.

        Returns:
            The client's session id, or `None` if it cannot connect.
        """
        with self._adapter.locked():
            return super().pre_connect(eio_sid, namespace)

    def pre_disconnect(self, sid: str, namespace: str) -> Any:
        """Marks a client as disconnecting. Only python-socketio calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace.

        Returns:
            The client's Engine.IO session id.
        """
        with self._adapter.locked():
            if internals := self._core.internals:
                _disconnects.claim(sid, is_first=not internals.is_disconnected(sid, namespace))
            return super().pre_disconnect(sid, namespace)

    def is_connected(self, sid: str, namespace: str) -> bool:
        """Checks for a client on this worker. Only python-socketio calls this.

        Args:
            sid: The client's session id.
            namespace: The client's namespace.

        Returns:
            Whether the client is connected, and is not disconnecting.
        """
        with self._adapter.locked():
            return bool(super().is_connected(sid, namespace))
