"""A manager's emits and rooms, for local clients and through the cluster."""

import contextlib
import contextvars
import inspect
from collections.abc import Callable, Hashable
from typing import Any, cast

from . import _messages, _native, _options, _replay
from ._emitters import Emitter
from ._errors import Error, warn_of_emit, warn_once
from ._lifecycle.core import Core
from ._lifecycle.flask_clients import TestClients
from ._lifecycle.running import Running, Server
from ._private import Function, Internals
from ._rooms import Rooms, name_of, names_of, rooms_in
from ._runtime import call
from ._sessions.codec import codec_for
from ._sessions.namespace import Client, Namespace
from ._sessions.sessions import Session

NO_CALLBACK = "an emit with a callback reaches nobody, because no server runs"
# The timeout of the `call` that is being emitted.
_call_timeout: contextvars.ContextVar[float | None] = contextvars.ContextVar(
    "roomcast_call_timeout", default=None
)


class Adapter:
    def __init__(self, core: Core) -> None:
        self.core = core
        self.test_clients = TestClients(core)

    @property
    def server(self) -> Server | None:
        return self.core.server or self.test_clients.resume()

    def attach(self, internals: Internals) -> None:
        server = internals.server
        self.test_clients.forget()
        self.core.attach(internals, codec_for(internals.packet_class))
        for path, event in self.core.pushes:
            self.accept_resync(path, event)
        original = server.call
        signature = inspect.signature(original)

        async def call_with_timeout(*args: Any, **kwargs: Any) -> Any:
            timeout = signature.bind(*args, **kwargs).arguments.get("timeout", 60)
            token = _call_timeout.set(
                _options.seconds("timeout", float("inf") if timeout is None else max(timeout, 1))
            )
            try:
                return await call(original, *args, **kwargs)
            finally:
                _call_timeout.reset(token)

        server.call = internals.adapt(call_with_timeout)

    def accept_resync(self, path: str, event: str) -> None:
        """Lets clients ask for new snapshots of a presence event."""

        def resync(sid: str, *_: object) -> None:
            if found := self.find(sid, path):
                found[0].native.resync(found[1].number, event)

        assert self.core.internals
        self.core.internals.server.on(f"{event}?", resync, namespace=path)

    def find(self, sid: str, path: str | None) -> tuple[Namespace, Client] | None:
        server = self.server
        return server.namespaces.find(sid, path or "/") if server else None

    def path_of(self, sid: str) -> str | None:
        """The namespace of a local client. A client has another id in each one."""
        server = self.server
        namespaces = server.namespaces.by_path.copy().values() if server else ()
        return next((it.path for it in namespaces if sid in it.by_sid), None)

    def locked(self) -> contextlib.AbstractContextManager[object]:
        server = self.server
        return server.node.lock if server else contextlib.nullcontext()

    async def emit(
        self,
        event: str,
        data: Any,
        path: str | None,
        to: Rooms | None,
        skip: Rooms | None,
        callback: Function | None,
        is_local: bool,
    ) -> bool:
        """Returns whether it has yielded to the transports of its recipients."""
        values = data if isinstance(data, tuple) else () if data is None else (data,)
        payload, attachments = self.core.codec.encode([event, *values])
        rooms = [] if to is None else names_of(to)
        skipped = [] if skip is None else [str(name) for name in names_of(skip)]
        if (to is not None and not rooms) or (is_local and self.server is None):
            return False

        def send(running: Running, native: _native.Namespace) -> None:
            if callback is None:
                return native.emit(rooms, skipped, payload, attachments, is_local, None)

            runtime = running.node.runtime
            # The callback of `call` only wakes its caller, which may itself be a callback.
            spawn = runtime.spawn if _call_timeout.get() else runtime.spawn_in_order

            def on_answer(header: _messages.Answer, ack: bytes) -> None:
                spawn(call(callback, *self.core.codec.decode(ack, header["attachments"])))

            timeout_ms = int((_call_timeout.get() or self.core.options.callback_timeout) * 1000)
            request = running.node.request(
                lambda id: native.emit(
                    rooms, skipped, payload, attachments, is_local, (id, timeout_ms)
                ),
                on_answer,
            )
            request.callback = callback

        recipients: list[Session] = []
        is_sent = await self.send(path, send, callback is not None, recipients)
        if callback is not None and not is_sent:
            self.core.job.drop(NO_CALLBACK)
        server = self.core.server
        if server is None or (loop := server.node.runtime.serving_loop()) is None:
            return False
        return await server.quiet_rooms.after_emit((loop, path, *rooms[:1]), recipients)

    async def enter_room(self, sid: str, path: str | None, room: Hashable) -> None:
        with self.locked():
            if self.core.internals and self.find(sid, path):
                # It comes back to `on_enter`, through the admin UI's wrapper if there is one.
                self.core.internals.server.manager.basic_enter_room(sid, path or "/", room)
                return
        self._check_namespace("enter_room", sid, path)
        await self.send(path, lambda _, native: native.join_elsewhere(name_of(sid), name_of(room)))

    async def rejoin(
        self, sid: str, rooms: Rooms, path: str | None, since: object
    ) -> _replay.Verdict:
        since_ms = _replay.unix_ms(since)
        if not self.core.options.keep_missed:
            warn_once("`rejoin` only joins: replay needs the manager's argument keep_missed=True")
        wanted = [room for room in rooms_in(rooms) if room is not None]
        if isinstance(rooms, tuple):
            # A tuple can be a room, or a collection of rooms.
            warn_once(
                "`rejoin` takes a tuple both as several rooms and as one, so the client gets the "
                "messages of all of them: write `[room]` for a room that is a tuple, or "
                "`list(rooms)` for several rooms"
            )
            wanted.append(rooms)
        path = path or self.path_of(sid)
        running = self.server
        request = None
        with self.locked():
            if running and (found := self.find(sid, path)):
                namespace, client = found
                names = [namespace.list_in(client, room) for room in wanted]
                request = running.node.request(
                    lambda id: namespace.native.rejoin(id, client.number, names, since_ms)
                )
        if request is None:
            if not self._check_namespace("rejoin", sid, path):
                warn_once(
                    "`rejoin` replays nothing to a client that is connected to another worker, or "
                    "has just left: it only joins, in the namespace that you pass or else in `/`"
                )
                for room in wanted:
                    await self.enter_room(sid, path, room)
            return _replay.Verdict("pending")
        with contextlib.suppress(Error):
            await request.result()
            return _replay.Verdict(*cast("list[_replay.VerdictReason]", request.missing))
        # This server has stopped.
        return _replay.Verdict("pending")

    async def leave_room(self, sid: str, path: str | None, room: Hashable) -> None:
        with self.locked():
            if self.core.internals and self.find(sid, path):
                self.core.internals.server.manager.basic_leave_room(sid, path or "/", room)
                return
        self._check_namespace("leave_room", sid, path)
        await self.send(path, lambda _, native: native.leave_elsewhere(name_of(sid), name_of(room)))

    async def close_room(self, room: Hashable, path: str | None) -> None:
        name = name_of(room)
        if isinstance(name, str) and self.find(name, path):
            raise ValueError("cannot close a sid room")
        await self.send(path, lambda _, native: native.close_room(name))

    async def disconnect_elsewhere(self, sid: str, path: str | None) -> None:
        await self.send(path, lambda _, native: native.disconnect_elsewhere(name_of(sid)))

    def _check_namespace(self, method: str, sid: str, path: str | None) -> bool:
        """Warns, and returns true, if a client that is not in this namespace is in another one."""
        own = self.path_of(sid)
        if own is None or own == (path or "/"):
            return False
        warn_of_emit(f"`{method}` has no effect, because the client is in another namespace")
        return True

    async def sender(self, needs_responses: bool) -> Running | None:
        self.test_clients.resume()
        return self.core.ready_server() or await self.core.sender(needs_responses)

    async def send(
        self,
        path: str | None,
        action: Callable[[Running, _native.Namespace], None],
        needs_responses: bool = False,
        recipients: list[Session] | None = None,
    ) -> bool:
        """Passes a message to the engine. Returns false if there is nobody to send it to.

        Local clients have it when this returns, so that an acknowledgement cannot overtake it.
        Their sessions are added to `recipients`.
        """
        while True:
            running = self.core.ready_server() or await self.sender(needs_responses)
            if running is None:
                return False
            node = running.node
            may_read = node.runtime.enter()
            with node.lock:
                if running.is_draining:
                    continue
                try:
                    if may_read:
                        node.native.expect_take()
                    action(running, running.namespaces.open(path or "/").native)
                    break
                finally:
                    if may_read:
                        running.namespaces.read(recipients)
        if isinstance(running, Emitter):
            if needs_responses and running.knows_no_server():
                # With seeds, an emitter cannot rule servers out in advance.
                warn_of_emit(NO_CALLBACK)
            await self.core.job.confirm(running)
        return True
