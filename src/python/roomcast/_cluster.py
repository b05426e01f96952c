"""What a manager knows and asks about the cluster: clients, presence, members and server events."""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, TypeVar

from . import _native, _options
from ._adapter import Adapter
from ._emitters import Emitter
from ._errors import Error, IncompleteError, warn_of_emit
from ._events import Member, ServerHandler, from_json, members_of, to_json
from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList, Watches, clients_of
from ._rooms import Rooms, name_of, names_of

T = TypeVar("T")


class Cluster:
    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter
        self._core = adapter.core

    def set_data(self, sid: str, data: object, path: str | None) -> None:
        found = self._adapter.find(sid, path or self._adapter.path_of(sid))
        if found is None:
            raise KeyError(f"the client {sid!r} is not connected to this worker")
        found[0].native.set_data(found[1].number, to_json(data))

    def exempt(self, sid: str, is_exempt: bool, path: str | None) -> None:
        server = self._adapter.server
        found = self._adapter.find(sid, path or self._adapter.path_of(sid))
        if server and found:
            server.serving.sessions.rebalancing.set_exempt(found[1].eio_sid, is_exempt)

    async def count(self, room: Rooms | None, path: str | None, timeout: float | None) -> int:
        ms = None if timeout is None else _milliseconds(timeout)
        return await self._ask("count", path, lambda ns, id: ns.count(id, _selected(room), ms), int)

    async def clients(
        self, room: Rooms | None, path: str | None, timeout: float | None
    ) -> list[ClientInfo]:
        ms = None if timeout is None else _milliseconds(timeout)
        return await self._ask(
            "clients", path, lambda ns, id: ns.clients(id, _selected(room), ms), clients_of
        )

    async def watch_list(
        self,
        room: Hashable,
        on_change: Callable[[list[PresenceChange]], object] | None,
        key: str | None,
        path: str | None,
    ) -> PresenceList:
        name = str(name_of(room))
        key = _options.text("key", key)
        watches = await self._watches()
        return await watches.open(
            PresenceList, path or "/", lambda ns: ns.watch_list(name, key), on_change
        )

    async def watch_count(
        self, room: Hashable, on_change: Callable[[int], object] | None, path: str | None
    ) -> PresenceCount:
        name = str(name_of(room))
        watches = await self._watches()
        return await watches.open(
            PresenceCount, path or "/", lambda ns: ns.watch_count(name), on_change
        )

    def inform(
        self,
        event: str,
        rooms: Rooms | None,
        prefix: str | None,
        key: str | None,
        fields: Sequence[str] | None,
        path: str | None,
    ) -> None:
        if rooms is None and prefix is None:
            raise ValueError("inform_presence needs the argument rooms or prefix")
        _native.check_event(event)
        push: dict[str, object] = {
            "event": event,
            "rooms": _selected(rooms) or [],
            "prefix": _options.text("prefix", prefix),
            "key": _options.text("key", key),
            "fields": _options.texts("fields", fields),
        }
        with self._adapter.locked():
            self._core.pushes[path or "/", event] = push
            if self._core.internals:
                self._adapter.accept_resync(path or "/", event)
            if self._core.server and self._core.server.is_ready:
                self._core.server.push(path or "/", event, push)

    async def claim(self, name: str) -> bool:
        if not isinstance(name, str):
            raise TypeError(f"invalid name: expected a string, not {type(name).__name__}")
        _native.check_key(name)
        if self._core.options.write_only:
            raise Error("only a web worker can claim a name, and this manager is write_only")
        server = await self._core.claimant()
        if server is None:
            return False
        node = server.node
        node.runtime.enter()
        try:
            await node.request(lambda id: node.native.claim(id, name)).result()
        except Error:
            return False
        return True

    def members(self) -> list[Member]:
        server = self._core.server
        return members_of(server.node) if server and server.is_ready else []

    def add_server_handler(self, handler: ServerHandler) -> None:
        with self._adapter.locked():
            if self._core.server:
                self._core.server.node.native.listen(
                    handler.namespace, handler.event, len(self._core.handlers.server)
                )
            self._core.handlers.server.append(handler)

    async def emit_to_servers(self, event: str, data: object, path: str | None) -> None:
        text = to_json(data)
        await self._adapter.send(
            path,
            lambda running, _: running.namespaces.open(path or "/").cluster.emit_to_servers(
                event, text
            ),
        )

    async def call_servers(
        self, event: str, data: object, path: str | None, timeout: float
    ) -> dict[str, Any]:
        text, ms = to_json(data), _milliseconds(timeout)
        return await self._ask(
            "call_servers", path, lambda ns, id: ns.call_servers(id, event, text, ms), dict
        )

    async def _ask(
        self,
        method: str,
        path: str | None,
        send: Callable[[_native.ClusterNamespace, int], None],
        read: Callable[..., T],
    ) -> T:
        """Sends a request to all servers.

        `read` converts their responses, and gets no argument if no server runs.
        """
        while True:
            running = await self._adapter.sender(needs_responses=True)
            if running is None:
                _warn_of_no_server(method)
                return read()
            running.node.runtime.enter()
            with running.node.lock:
                # Another thread may have stopped it meanwhile.
                if not running.is_draining:
                    cluster = running.namespaces.open(path or "/").cluster
                    request = running.node.request(functools.partial(send, cluster))
                    break
        value = read(from_json(await request.result()))
        if request.missing:
            error = IncompleteError(request.missing, value)
            error._failures = request.failures
            raise error
        # With seeds, an emitter cannot rule servers out in advance.
        if not value and isinstance(running, Emitter) and running.knows_no_server():
            _warn_of_no_server(method)
        return value

    async def _watches(self) -> Watches:
        self._adapter.test_clients.resume()
        server = await self._core.watcher()
        if server is None:
            raise Error(
                "only a web worker can watch presence: call it once the web server has started, "
                "or use `clients` and `count`"
            )
        server.node.runtime.enter()
        return server.watches


def _warn_of_no_server(method: str) -> None:
    warn_of_emit(
        f"`{method}` has reached no server, so its result is empty: no server of this cluster "
        "runs, or none has had a client or called `start()`. A job needs the servers' `cluster` "
        "name, or their secret and seeds"
    )


def _milliseconds(timeout: float) -> int:
    return int(_options.seconds("timeout", timeout) * 1000)


def _selected(rooms: Rooms | None) -> list[str] | None:
    return None if rooms is None else [str(name) for name in names_of(rooms)]
