"""The clients of each namespace: writes to them what the engine says, and keeps python-socketio's
rooms in step with the engine's.
"""

import functools
import inspect
import itertools
import secrets
from collections.abc import Callable, Hashable
from typing import Any

from .. import _messages, _native
from .._events import join_window
from .._node import Node
from .._private import Internals
from .._rooms import name_of, room_of
from .._runtime import call
from .._writes import Writes
from .._writes.frame import Frame
from .codec import Codec
from .sessions import Session


class Client:
    __slots__ = ("acks", "eio_sid", "is_leaving", "number", "rooms", "session", "sid")

    def __init__(self, sid: str, eio_sid: str, number: int, session: Session | None) -> None:
        self.sid = sid
        self.eio_sid = eio_sid
        self.number = number
        # A test client has none.
        self.session = session
        # The application's own value for each room, by name.
        self.rooms: dict[str | int, Hashable] = {}
        # The ids of the acknowledgements that other servers wait for, by request.
        self.acks: dict[int, int] = {}
        # Whether a server has disconnected it. It stays in its rooms for its disconnect handler.
        self.is_leaving = False


class Namespace:
    """Call all methods with the node's lock."""

    def __init__(self, all: "Namespaces", path: str, native: _native.Namespace) -> None:
        self.path = path
        self.native = native
        self.by_sid: dict[str, Client] = {}
        self._by_number: dict[int, Client] = {}
        self._asked: dict[int, list[Client]] = {}
        self._all = all

    @functools.cached_property
    def cluster(self) -> _native.ClusterNamespace:
        return self._all.node.native.cluster(self.path)

    def connect(
        self, sid: str, eio_sid: str, session: Session | None, replay: str | None
    ) -> Client:
        if session and replay is not None:
            session.expect_replay()
        number = self.native.connect(sid, session.backlog if session else None, replay)
        client = self.by_sid[sid] = self._by_number[number] = Client(sid, eio_sid, number, session)
        return client

    def disconnect(self, client: Client) -> None:
        del self.by_sid[client.sid], self._by_number[client.number]
        self.native.disconnect(client.number)
        for request in client.acks:
            self.native.answer(request, client.number, None, [])

    def enter(self, client: Client, room: Hashable) -> None:
        # `None` is python-socketio's room of all clients.
        if room is not None:
            self.native.join(client.number, self.list_in(client, room), join_window.get())

    def leave(self, client: Client, room: Hashable) -> None:
        name = name_of(room)
        self.unlist(client, name)
        self.native.leave(client.number, name)

    def list_in(self, client: Client, room: Hashable) -> str | int:
        """Adds a client to python-socketio's copy of a room, and returns the room's name."""
        name = name_of(room)
        self._all.internals.enter_room(client.sid, self.path, room, eio_sid=client.eio_sid)
        if client.rooms.get(name, room) != room:
            self.unlist(client, name)
        client.rooms[name] = room
        return name

    def unlist(self, client: Client, name: str | int) -> None:
        if name in client.rooms:
            self._all.internals.leave_room(client.sid, self.path, client.rooms.pop(name))

    def send(self, clients: list[Client], frames: list[Frame]) -> None:
        frames[0].is_delivery = True
        sessions = []
        for client in clients:
            if client.is_leaving:
                continue
            if client.session:
                sessions.append(client.session)
                continue
            for frame in frames:
                sending = self._all.internals.send_unmanaged(client.eio_sid, frame)
                if inspect.iscoroutine(sending):
                    self._all.node.runtime.spawn(sending)
        self._all.writes.send(sessions, frames)
        if self._all.recipients is not None:
            self._all.recipients += sessions

    def on_write(self, header: _messages.Write, payload: bytes) -> None:
        codec = self._all.codec
        parts = codec.split(payload, header["attachments"])
        clients = self._clients(header["to"])
        ack = header["ack"]
        if ack is None:
            self.send(clients, codec.frames(self.path, parts))
            return
        add_callback = self._all.internals.add_callback
        if "own" in ack:
            callback = self._all.node.requests[ack["own"]].callback
            assert callback
            for client in clients:
                self.send(
                    [client], codec.frames(self.path, parts, add_callback(client.sid, callback))
                )
            return
        request = ack["request"]
        self._asked[request] = clients
        for client in clients:
            client.acks[request] = add_callback(
                client.sid, functools.partial(self._acknowledge, request, client)
            )
            self.send([client], codec.frames(self.path, parts, client.acks[request]))
        for gone in header["to"]:
            if gone not in self._by_number:
                self.native.answer(request, gone, None, [])

    def on_request_ended(self, header: _messages.RequestEnded, _: bytes) -> None:
        for client in self._asked.pop(header["request"], ()):
            if (ack := client.acks.pop(header["request"], None)) is not None:
                self._all.internals.remove_callback(client.sid, ack)

    def on_rooms(self, header: _messages.Rooms, _: bytes) -> None:
        for client, name in itertools.product(self._clients(header["to"]), header["rooms"]):
            if name == client.sid and name in client.rooms:
                # Only a client's own server can tell that `close_room` names its id.
                self.native.join(client.number, name, None)
            elif not self.native.is_member(client.number, name):
                self.unlist(client, name)
            elif name not in client.rooms:
                try:
                    self.list_in(client, room_of(name))
                except ValueError:  # the room of another client's id
                    self.native.leave(client.number, name)

    def on_disconnect(self, header: _messages.Disconnect, _: bytes) -> None:
        async def send_away(client: Client) -> None:
            if client.session:
                client.session.enter_context()
            await self.send_away(client, header["close"])

        for client in self._clients(header["to"]):
            client.is_leaving = True
            self._all.node.runtime.spawn(send_away(client))

    async def send_away(self, client: Client, close: bool = False) -> None:
        internals = self._all.internals
        await call(internals.server.disconnect, client.sid, self.path, ignore_queue=True)
        if close:
            for namespace in list(self._all.by_path.values()):
                if sid := internals.server.manager.sid_from_eio_sid(client.eio_sid, namespace.path):
                    await call(internals.server.disconnect, sid, namespace.path, ignore_queue=True)
            if client.session:
                await client.session.close_when_idle()

    def _clients(self, numbers: list[int]) -> list[Client]:
        """In the order in which they connected, as python-socketio serves them."""
        return list(filter(None, map(self._by_number.get, sorted(numbers))))

    def _acknowledge(self, request: int, client: Client, *args: Any) -> None:
        with self._all.node.lock:
            client.acks.pop(request, None)
        self.native.answer(request, client.number, *self._all.codec.encode(list(args)))


class Namespaces:
    # Only a node with a server has clients.
    internals: Internals
    writes: Writes

    def __init__(self, node: Node, codec: Codec) -> None:
        self.node = node
        self.codec = codec
        self.by_path: dict[str, Namespace] = {}
        # Set during `read`.
        self.recipients: list[Session] | None = None
        self._by_number: dict[int, Namespace] = {}
        self._numbers = itertools.count()
        self._opened = 0
        self._server_id = secrets.token_urlsafe(12)
        self.route("write", Namespace.on_write)
        self.route("rooms", Namespace.on_rooms)
        self.route("disconnect", Namespace.on_disconnect)
        self.route("requestEnded", Namespace.on_request_ended)

    def route(self, kind: str, handler: Callable[[Namespace, Any, bytes], None]) -> None:
        def handle(header: Any, payload: bytes) -> None:
            if namespace := self._by_number.get(header["receiver"]):
                handler(namespace, header, payload)

        self.node.handlers[kind] = handle

    def read(self, recipients: list[Session] | None) -> None:
        """Handles the node's queued messages, and collects their recipients. Needs its lock."""
        self.recipients = recipients
        try:
            self.node.read()
        finally:
            self.recipients = None

    def open(self, path: str) -> Namespace:
        with self.node.lock:
            if path not in self.by_path:
                self._prune()
                number = next(self._numbers)
                native = self.node.native.open(path, self._server_id, number, self.codec.is_binary)
                self.by_path[path] = self._by_number[number] = Namespace(self, path, native)
            return self.by_path[path]

    def find(self, sid: str, path: str) -> tuple[Namespace, Client] | None:
        namespace = self.by_path.get(path)
        client = namespace.by_sid.get(sid) if namespace else None
        return (namespace, client) if namespace and client else None

    def close(self) -> None:
        self.by_path = {}
        self._by_number = {}

    def _prune(self) -> None:
        """Closes unused namespaces now and then, because clients can choose their names and the
        engine limits their number.
        """
        self._opened += 1
        if self._opened % 256 == 0:
            self._by_number = {
                number: namespace
                for number, namespace in self._by_number.items()
                if namespace.by_sid
            }
            self.by_path = {namespace.path: namespace for namespace in self._by_number.values()}
