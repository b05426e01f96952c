"""The clients of a room on all servers: their lists, and watches that keep them up to date."""

import dataclasses
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Generic, Literal, TypeVar

from . import _native
from ._errors import Error, logger
from ._events import from_json
from ._node import Node
from ._runtime import call
from ._sessions.namespace import Namespaces

T = TypeVar("T")


@dataclasses.dataclass(frozen=True)
class ClientInfo:
    """A client of any server, from `clients` or a presence list.

    Example:
        ```python
        names = [client.data.get("user") for client in await manager.clients("lobby")]
        ```
    """

    sid: str
    """Its session id."""
    server: str
    """The id of its server."""
    data: Any
    """The JSON value from `set_data`, or from `socket.data` in Node.js. Initially `{}`."""
    rooms: list[str]
    """The names of its rooms, as strings. Empty in a presence list."""


@dataclasses.dataclass(frozen=True)
class PresenceChange:
    """A change of one entry in a `PresenceList`, for the callback of `watch_presence`.

    Example:
        ```python
        def on_change(changes: list[roomcast.PresenceChange]) -> None:
            for change in changes:
                print(change.key, change.type, len(change.clients))

        await manager.watch_presence("lobby", on_change, key="user")
        ```
    """

    type: Literal["came", "changed", "left"]
    """The kind of change.

    - `came`: the first client with this key has joined.
    - `changed`: another client with this key has joined or left, or a client has new data.
    - `left`: the last client with this key has left.
    """
    key: str
    """The entry's key: the value of the watch's `key` field as a string, or else a `sid`."""
    clients: list[ClientInfo]
    """The clients that now have this key, in the order in which this server learned of them."""


def clients_of(listed: Iterable[dict[str, Any]] = ()) -> list[ClientInfo]:
    return [ClientInfo(**client) for client in listed]


class _Watch(ABC, Generic[T]):
    def __init__(
        self, node: Node, native: _native.Watch, on_change: Callable[[T], object] | None
    ) -> None:
        self.missing: list[str] = []
        """The ids of the servers that had not responded when the watch began.

        Their clients arrive later, as changes.
        """
        self._node = node
        self._native = native
        self._on_change = on_change
        self._is_closed = False

    def close(self) -> None:
        """Ends the watch. It also ends when this server stops. A second call has no effect.

        Example:
            ```python
            people = await manager.watch_presence("lobby")
            people.close()
            ```
        """
        self._is_closed = True
        self._native.close()

    async def _start(self) -> None:
        try:
            request = self._node.request(self._native.next)
            self._apply(from_json(await request.result()))
        except BaseException:
            self.close()
            raise
        self.missing = request.missing
        self._node.runtime.spawn(self._follow())

    def _move(self, node: Node, native: _native.Watch) -> None:
        self._node = node
        self._native = native
        node.runtime.spawn(self._follow(is_snapshot=True))

    async def _follow(self, is_snapshot: bool = False) -> None:
        """The engine coalesces changes while the callback runs."""
        native = self._native
        while native is self._native:
            try:
                response = from_json(await self._node.request(native.next).result())
            except Error:
                return
            if self._is_closed:
                return
            change = self._replace(response) if is_snapshot else self._apply(response)
            is_snapshot = False
            if change is not None and self._on_change:
                try:
                    await call(self._on_change, change)
                except Exception:
                    logger.exception("the callback of a presence watch has failed")
                except BaseException:
                    # A cancellation or a timeout of gevent ends this task.
                    self._node.runtime.spawn(self._follow())
                    raise

    @abstractmethod
    def _apply(self, response: Any) -> T | None: ...

    @abstractmethod
    def _replace(self, snapshot: Any) -> T | None: ...


class PresenceList(_Watch[list[PresenceChange]]):
    """The live list of a room's clients on all servers. `watch_presence` creates it.

    Example:
        ```python
        people = await manager.watch_presence("lobby", key="user")
        for user, clients in people.entries.items():
            print(user, "has", len(clients), "tabs")
        people.close()
        ```
    """

    entries: Mapping[str, list[ClientInfo]] = {}
    """The clients by key. Each change replaces the mapping, so it can be iterated at any time."""

    def _apply(
        self, response: list[tuple[str, list[dict[str, Any]]]]
    ) -> list[PresenceChange] | None:
        entries = dict(self.entries)
        changes = []
        for key, listed in response:
            clients = clients_of(listed)
            if clients:
                changes.append(
                    PresenceChange("changed" if key in entries else "came", key, clients)
                )
                entries[key] = clients
            elif entries.pop(key, None):
                changes.append(PresenceChange("left", key, []))
        self.entries = entries
        return changes or None

    def _replace(self, snapshot: Any) -> list[PresenceChange] | None:
        now: dict[str, Any] = {key: [] for key in self.entries} | dict(snapshot)
        return self._apply(
            [it for it in now.items() if clients_of(it[1]) != self.entries.get(it[0])]
        )


class PresenceCount(_Watch[int]):
    """The live count of a room's clients on all servers. `watch_presence_count` creates it.

    Example:
        ```python
        visitors = await manager.watch_presence_count("lobby")
        print(visitors.count)
        visitors.close()
        ```
    """

    count: int = 0
    """The current number of clients."""

    def _apply(self, response: int) -> int:
        self.count = response
        return response

    def _replace(self, snapshot: int) -> int | None:
        return None if snapshot == self.count else self._apply(snapshot)


W = TypeVar("W", bound=_Watch[Any])
Opener = Callable[[_native.ClusterNamespace], _native.Watch]


class Watches:
    """The watches of a server. If it moves, its successor continues them."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        # An open watch is referenced by its task.
        self._open: weakref.WeakKeyDictionary[_Watch[Any], tuple[str, Opener]] = (
            weakref.WeakKeyDictionary()
        )

    async def open(self, kind: type[W], path: str, opener: Opener, on_change: Any) -> W:
        native = opener(self._namespaces.open(path).cluster)
        watch = kind(self._namespaces.node, native, on_change)
        self._open[watch] = (path, opener)
        await watch._start()
        return watch

    def pack(self) -> "list[tuple[_Watch[Any], tuple[str, Opener]]]":
        """Call it before the server stops."""
        return list(self._open.items())

    def unpack(self, packed: "list[tuple[_Watch[Any], tuple[str, Opener]]]") -> None:
        for watch, (path, opener) in packed:
            if not watch._is_closed:
                self._open[watch] = (path, opener)
                watch._move(self._namespaces.node, opener(self._namespaces.open(path).cluster))
