"""The client managers. Both have the same methods, which are coroutines in `AsyncManager`."""

import asyncio
import inspect
import sys
from collections.abc import Callable, Hashable, Sequence
from datetime import datetime
from typing import Any, TypeVar

import socketio

from . import _disconnects, _options, _trial
from ._adapter import Adapter
from ._cluster import Cluster
from ._codec import codec_for
from ._core import Core
from ._events import ClusterEvent, Member, ServerHandler
from ._hooks import ServerHooks
from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList
from ._private import Internals
from ._replay import Verdict
from ._runtime import run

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
        seeds: str | Sequence[str] | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        id: str | None = None,
        also_accept: str | Sequence[str] | None = None,
        memory_bytes: int | str | None = None,
        client_memory_bytes: int | str | None = None,
        max_frame_bytes: int | str | None = None,
        queue_bytes: int | str | None = None,
        callback_timeout: float = 300,
        find_workers: bool = True,
        handle_shutdown: bool = True,
        auto_flush: bool = True,
        serializer: Any = "default",
        json: Any = None,
    ) -> None:
        """The workers of one application on one machine need no arguments.

        Those from `cluster` to `queue_bytes` replace the `ROOMCAST_*` variable of the same name.

        :param write_only: For a job or script, which emits but has no clients.
        :param keep_missed: Whether to keep broadcasts for `rejoin`. Set it on all servers and jobs.
        :param cluster: The name of the cluster. Without a secret, it joins all processes of this
            user on this machine that use it.
        :param callback_timeout: How many seconds the callback of an emit waits for a client of
            another worker.
        :param find_workers: Whether to look for the application's other workers on this machine.
        :param handle_shutdown: Whether to send the clients away when the web server ends. Otherwise
            call `stop`.
        :param auto_flush: Whether each emit of a job waits for the servers' confirmation. Otherwise
            call `flush`.
        :param serializer: The servers' serializer, for a manager without a server.
        :param json: The JSON module, for a manager without a server.
        """
        super().__init__()
        engine: dict[str, object] = {
            "cluster": _options.text("cluster", cluster),
            "secret": _options.text("secret", secret),
            "seeds": _options.texts("seeds", seeds),
            "listen": _options.text("listen", listen),
            "advertise": _options.text("advertise", advertise),
            "id": _options.text("id", id),
            "alsoAccept": _options.texts("also_accept", also_accept),
            "memoryBytes": _options.size("memory_bytes", memory_bytes),
            "clientMemoryBytes": _options.size("client_memory_bytes", client_memory_bytes),
            "maxFrameBytes": _options.size("max_frame_bytes", max_frame_bytes),
            "keepMissed": bool(keep_missed),
            "queueBytes": _options.size("queue_bytes", queue_bytes),
        }
        options = _options.Options(
            engine=engine,
            codec=codec_for(serializer, json),
            keep_missed=keep_missed,
            write_only=write_only,
            auto_flush=auto_flush,
            find_workers=find_workers,
            handle_shutdown=handle_shutdown,
            callback_timeout=_options.seconds("callback_timeout", callback_timeout),
        )
        is_async = isinstance(self, socketio.AsyncManager)
        self._core = Core(options, is_async, sys._getframe(1).f_code.co_filename)
        self._adapter = Adapter(self._core)
        self._cluster = Cluster(self._adapter)

    @property
    def host_id(self) -> str:
        """The name of this worker in the Admin UI."""
        return self._core.host_id

    @host_id.setter
    def host_id(self, name: str) -> None:
        self._core.host_id = name

    def set_server(self, server: Any) -> None:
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
        with self._adapter.locked():
            if found := self._adapter.find(sid, namespace):
                found[0].native.disconnecting(found[1].number)
            return socketio.Manager.pre_disconnect(self, sid, namespace)

    def get_rooms(self, sid: str, namespace: str) -> list[Hashable]:
        found = self._adapter.find(sid, namespace)
        return list(found[1].rooms.values()) if found else []

    def set_data(self, sid: str, data: Any, namespace: str | None = None) -> None:
        """Sets the JSON value, of at most 1,024 bytes, that all servers see of a client of this
        worker. Raises `KeyError` for any other.
        """
        self._cluster.set_data(sid, data, namespace)

    def inform_presence(
        self,
        event: str,
        rooms: Any = None,
        *,
        prefix: str | None = None,
        key: str | None = None,
        fields: Sequence[str] | None = None,
        namespace: str | None = None,
    ) -> None:
        """Pushes the list of each selected room to its clients, where `listPresence` reads it.

        Call it on every server.

        :param rooms: A room, or a list of rooms.
        :param prefix: Selects the rooms whose names begin with this.
        :param key: The field of the clients' data that groups them. Clients without it are left
            out. By default, the key is the `sid`.
        :param fields: The fields that clients see of an entry, from one of its clients. By default,
            they see its number of clients.
        """
        self._cluster.inform(event, rooms, prefix, key, fields, namespace)

    def members(self) -> list[Member]:
        """The servers of the cluster, this one first.

        Empty unless this process is a server that has joined.
        """
        return self._cluster.members()

    def on_cluster_event(self, handler: _OnClusterEvent) -> _OnClusterEvent:
        """A decorator for a handler that hears of servers that join and leave, and of lost
        messages.
        """
        self._core.handlers.cluster.append(handler)
        return handler

    def on_server_event(
        self, event: str, namespace: str | None = None
    ) -> Callable[[_OnServerEvent], _OnServerEvent]:
        """A decorator for the handler of an event from other servers.

        It gets the sender's id and the data, and returns the answer.

        Handlers run one at a time, in the order of the events.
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
    """The manager for `socketio.AsyncServer`."""

    async def start(self) -> None:
        """Joins the cluster now.

        Otherwise uvicorn or gunicorn does, or the first request, or the first emit inside a web
        server. Raises `StartError`.
        """
        await self._core.start()

    async def stop(self) -> None:
        """Sends the clients away in batches, and leaves the cluster without losing messages.

        Refuses clients until `start`.
        """
        await self._core.stop(for_good=True)

    async def flush(self, timeout: float = 20) -> None:
        """Waits until the messages emitted so far no longer depend on this process.

        In a server, call it between an emit and the acknowledgement to the message's author. With
        `keep_missed`, no crash of a single server or host can then leave a client with a complete
        replay but without the message. It takes one round trip, which concurrent calls share.

        Raises `LostError` after `timeout` seconds, or after a loss since the last flush.
        """
        await self._core.flush(_options.seconds("timeout", timeout))

    async def emit(
        self,
        event: str,
        data: Any = None,
        namespace: str | None = None,
        room: Any = None,
        skip_sid: str | Sequence[str] | None = None,
        callback: Callable[..., object] | None = None,
        to: Any = None,
        ignore_queue: bool = False,
        **kwargs: Any,
    ) -> None:
        """Emits to a client, a room or a list of rooms on all servers, or else to the whole
        namespace.
        """
        await self._adapter.emit(
            event, data, namespace, room if to is None else to, skip_sid, callback, ignore_queue
        )
        # A loop of emits must let the clients' writers run.
        await asyncio.sleep(0)

    async def enter_room(
        self, sid: str, namespace: str | None, room: Hashable, eio_sid: str | None = None
    ) -> None:
        await self._adapter.enter_room(sid, namespace, room)

    async def leave_room(self, sid: str, namespace: str | None, room: Hashable) -> None:
        await self._adapter.leave_room(sid, namespace, room)

    async def close_room(self, room: Hashable, namespace: str | None = None) -> None:
        await self._adapter.close_room(room, namespace)

    async def rejoin(
        self,
        sid: str,
        room: Any,
        namespace: str | None = None,
        *,
        since: datetime | float | None = None,
    ) -> Verdict:
        """Puts a client into a room or several, and replays the broadcasts that it has missed.

        By default, the namespace is the client's. A client of another worker only joins.

        It needs `keep_missed=True` and a client with `keepUp`, and is a plain join otherwise. The
        client joins whatever the verdict.

        :param since: Nothing is replayed from before this time, for example when the user was last
            admitted.
        """
        return await self._adapter.rejoin(sid, room, namespace, since)

    async def count(
        self, room: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> int:
        """The number of clients in a room, a list of rooms or the whole namespace, on all servers.

        Raises `IncompleteError`.
        """
        return await self._cluster.count(room, namespace, timeout)

    async def clients(
        self, room: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> list[ClientInfo]:
        """The clients in a room, a list of rooms or the whole namespace, on all servers.

        Raises `IncompleteError`.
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
        """Keeps a list of a room's clients on all servers up to date, until it is closed.

        :param key: The field of the clients' data that groups them. Clients without it are left
            out. By default, the key is the `sid`.
        """
        return await self._cluster.watch_list(room, on_change, key, namespace)

    async def watch_presence_count(
        self,
        room: Hashable,
        on_change: Callable[[int], object] | None = None,
        *,
        namespace: str | None = None,
    ) -> PresenceCount:
        """Like `watch_presence`, for only the number of clients."""
        return await self._cluster.watch_count(room, on_change, namespace)

    async def emit_to_servers(
        self, event: str, data: Any = None, namespace: str | None = None
    ) -> None:
        """Emits a JSON value to the handlers of all other servers: see `on_server_event`."""
        await self._cluster.emit_to_servers(event, data, namespace)

    async def call_servers(
        self, event: str, data: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> dict[str, Any]:
        """Like `emit_to_servers`, and returns the result of each server's handler by the server's
        id. Raises `IncompleteError`.
        """
        return await self._cluster.call_servers(event, data, namespace, timeout)

    async def disconnect(self, sid: str, namespace: str | None = None, **kwargs: Any) -> None:
        if kwargs.get("ignore_queue") or self._adapter.find(sid, namespace):
            await super().disconnect(sid, namespace or "/")
        else:
            await self._adapter.disconnect_elsewhere(sid, namespace)

    async def can_disconnect(self, sid: str, namespace: str) -> bool:
        if self._adapter.find(sid, namespace):
            return bool(await super().can_disconnect(sid, namespace))
        await self._adapter.disconnect_elsewhere(sid, namespace)
        return False

    async def connect(self, sid: str, namespace: str) -> str | None:
        with self._adapter.locked():
            return self._accept(await super().connect(sid, namespace), namespace)


class Manager(_Base, socketio.Manager):  # type: ignore[misc]
    """The manager for `socketio.Server` and Flask-SocketIO, with threads or gevent."""

    def start(self) -> None:
        """Joins the cluster now.

        Otherwise uvicorn or gunicorn does, or the first request, or the first emit inside a web
        server. Raises `StartError`.
        """
        run(self._core.start())

    def stop(self) -> None:
        """Sends the clients away in batches, and leaves the cluster without losing messages.

        Refuses clients until `start`.
        """
        run(self._core.stop(for_good=True))

    def flush(self, timeout: float = 20) -> None:
        """Waits until the messages emitted so far no longer depend on this process.

        In a server, call it between an emit and the acknowledgement to the message's author. With
        `keep_missed`, no crash of a single server or host can then leave a client with a complete
        replay but without the message. It takes one round trip, which concurrent calls share.

        Raises `LostError` after `timeout` seconds, or after a loss since the last flush.
        """
        run(self._core.flush(_options.seconds("timeout", timeout)))

    def emit(
        self,
        event: str,
        data: Any = None,
        namespace: str | None = None,
        room: Any = None,
        skip_sid: str | Sequence[str] | None = None,
        callback: Callable[..., object] | None = None,
        to: Any = None,
        ignore_queue: bool = False,
        **kwargs: Any,
    ) -> None:
        """Emits to a client, a room or a list of rooms on all servers, or else to the whole
        namespace.
        """
        run(
            self._adapter.emit(
                event, data, namespace, room if to is None else to, skip_sid, callback, ignore_queue
            )
        )

    def enter_room(
        self, sid: str, namespace: str | None, room: Hashable, eio_sid: str | None = None
    ) -> None:
        run(self._adapter.enter_room(sid, namespace, room))

    def leave_room(self, sid: str, namespace: str | None, room: Hashable) -> None:
        run(self._adapter.leave_room(sid, namespace, room))

    def close_room(self, room: Hashable, namespace: str | None = None) -> None:
        run(self._adapter.close_room(room, namespace))

    def rejoin(
        self,
        sid: str,
        room: Any,
        namespace: str | None = None,
        *,
        since: datetime | float | None = None,
    ) -> Verdict:
        """Puts a client into a room or several, and replays the broadcasts that it has missed.

        By default, the namespace is the client's. A client of another worker only joins.

        It needs `keep_missed=True` and a client with `keepUp`, and is a plain join otherwise. The
        client joins whatever the verdict.

        :param since: Nothing is replayed from before this time, for example when the user was last
            admitted.
        """
        return run(self._adapter.rejoin(sid, room, namespace, since))

    def count(self, room: Any = None, namespace: str | None = None, *, timeout: float = 5) -> int:
        """The number of clients in a room, a list of rooms or the whole namespace, on all servers.

        Raises `IncompleteError`.
        """
        return run(self._cluster.count(room, namespace, timeout))

    def clients(
        self, room: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> list[ClientInfo]:
        """The clients in a room, a list of rooms or the whole namespace, on all servers.

        Raises `IncompleteError`.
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
        """Keeps a list of a room's clients on all servers up to date, until it is closed.

        :param key: The field of the clients' data that groups them. Clients without it are left
            out. By default, the key is the `sid`.
        """
        return run(self._cluster.watch_list(room, on_change, key, namespace))

    def watch_presence_count(
        self,
        room: Hashable,
        on_change: Callable[[int], object] | None = None,
        *,
        namespace: str | None = None,
    ) -> PresenceCount:
        """Like `watch_presence`, for only the number of clients."""
        return run(self._cluster.watch_count(room, on_change, namespace))

    def emit_to_servers(self, event: str, data: Any = None, namespace: str | None = None) -> None:
        """Emits a JSON value to the handlers of all other servers: see `on_server_event`."""
        run(self._cluster.emit_to_servers(event, data, namespace))

    def call_servers(
        self, event: str, data: Any = None, namespace: str | None = None, *, timeout: float = 5
    ) -> dict[str, Any]:
        """Like `emit_to_servers`, and returns the result of each server's handler by the server's
        id. Raises `IncompleteError`.
        """
        return run(self._cluster.call_servers(event, data, namespace, timeout))

    def disconnect(self, sid: str, namespace: str | None = None, **kwargs: Any) -> None:
        if kwargs.get("ignore_queue") or self._adapter.find(sid, namespace):
            super().disconnect(sid, namespace or "/")
        else:
            run(self._adapter.disconnect_elsewhere(sid, namespace))

    def can_disconnect(self, sid: str, namespace: str) -> bool:
        if self._adapter.find(sid, namespace):
            return bool(super().can_disconnect(sid, namespace))
        run(self._adapter.disconnect_elsewhere(sid, namespace))
        return False

    def connect(self, sid: str, namespace: str) -> str | None:
        with self._adapter.locked():
            if (internals := self._core.internals) and sid in internals.connected_early:
                internals.connected_early.remove(sid)
                return self._accept(sid, namespace)
            return self._accept(super().connect(sid, namespace), namespace)

    # python-socketio changes its lists of pending clients without a lock.

    def pre_connect(self, eio_sid: str, namespace: str) -> Any:
        with self._adapter.locked():
            return super().pre_connect(eio_sid, namespace)

    def pre_disconnect(self, sid: str, namespace: str) -> Any:
        with self._adapter.locked():
            if internals := self._core.internals:
                _disconnects.claim(sid, is_first=not internals.is_disconnected(sid, namespace))
            return super().pre_disconnect(sid, namespace)

    def is_connected(self, sid: str, namespace: str) -> bool:
        with self._adapter.locked():
            return bool(super().is_connected(sid, namespace))
