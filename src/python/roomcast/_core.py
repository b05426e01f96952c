"""What both managers do, and the hooks that their server calls."""

import contextlib
import contextvars
import inspect
from collections.abc import Callable, Hashable
from typing import Any

from socketio import packet

from . import _messages, _native, _options, _replay
from ._codec import codec_for, frames_of
from ._disconnects import HANDLER_SECONDS
from ._errors import Error, LostError, logger, warn_once
from ._membership import Membership, Running
from ._namespace import Client, Namespace
from ._private import Environ, Function, Internals
from ._rooms import name_of, names_of
from ._runtime import call
from ._serving import Serving, refuse

# How long a job's emit waits for the servers' confirmation.
AUTO_FLUSH_SECONDS = 2
# The timeout of the `call` that is being emitted.
_call_timeout: contextvars.ContextVar[float | None] = contextvars.ContextVar(
    "roomcast_call_timeout", default=None
)


class Core(Membership):
    def attach(self, server: Any) -> None:
        if inspect.iscoroutinefunction(server.emit) != self.is_async:
            raise TypeError(
                "socketio.AsyncServer needs roomcast.AsyncManager, and other servers need "
                "roomcast.Manager"
            )
        internals = Internals(server, self.is_async)
        internals.install(ServerHooks(self, internals))
        self.set_server(internals, codec_for(internals.packet_class))
        for path, event in self.pushes:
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

        assert self.internals
        self.internals.server.on(f"{event}?", resync, namespace=path)

    def find(self, sid: str, path: str | None) -> tuple[Namespace, Client] | None:
        self.resume()
        return self.server.namespaces.find(sid, path or "/") if self.server else None

    def locked(self) -> contextlib.AbstractContextManager[object]:
        self.resume()
        return self.server.node.lock if self.server else contextlib.nullcontext()

    async def emit(
        self,
        event: str,
        data: Any,
        path: str | None,
        to: Any,
        skip: Any,
        callback: Function | None,
        is_local: bool,
    ) -> None:
        args = (
            [event, *data]
            if isinstance(data, tuple)
            else [event]
            if data is None
            else [event, data]
        )
        payload, attachments = self.codec.encode(args)
        rooms = [] if to is None else names_of(to)
        skipped = [] if skip is None else [str(name) for name in names_of(skip)]
        self.resume()
        if (to is not None and not rooms) or (is_local and self.server is None):
            return

        def send(running: Running, native: _native.Namespace) -> None:
            if callback is None:
                return native.emit(rooms, skipped, payload, attachments, is_local, None)

            def on_answer(header: _messages.Answer, ack: bytes) -> None:
                running.node.runtime.spawn(
                    call(callback, *self.codec.decode(ack, header["attachments"]))
                )

            timeout_ms = int((_call_timeout.get() or self.options.callback_timeout) * 1000)
            request = running.node.request(
                lambda id: native.emit(
                    rooms, skipped, payload, attachments, is_local, (id, timeout_ms)
                ),
                on_answer,
            )
            request.callback = callback

        await self.send(path, send)

    async def enter_room(self, sid: str, path: str | None, room: Hashable) -> None:
        with self.locked():
            if self.internals and self.find(sid, path):
                # It comes back to `on_enter`, through the admin UI's wrapper if there is one.
                self.internals.server.manager.basic_enter_room(sid, path or "/", room)
                return
        await self.send(path, lambda _, native: native.join_elsewhere(name_of(sid), name_of(room)))

    async def rejoin(
        self, sid: str, rooms: Any, path: str | None, since: object
    ) -> _replay.Verdict:
        since_ms = _replay.unix_ms(since)
        if not self.options.keep_missed:
            warn_once("`rejoin` only joins: replay needs the manager's argument keep_missed=True")
        running = self.server
        with self.locked():
            found = self.find(sid, path)
            if running is None or found is None:
                return _replay.Verdict("pending")
            namespace, client = found
            names = [
                namespace.list_in(client, room)
                for room in (rooms if isinstance(rooms, list | set) else [rooms])
                if room is not None
            ]
            request = running.node.request(
                lambda id: namespace.native.rejoin(id, client.number, names, since_ms)
            )
        with contextlib.suppress(Error):
            await request.result()
            return _replay.Verdict(*request.missing)
        # This server has stopped.
        return _replay.Verdict("pending")

    async def leave_room(self, sid: str, path: str | None, room: Hashable) -> None:
        with self.locked():
            if self.internals and self.find(sid, path):
                self.internals.server.manager.basic_leave_room(sid, path or "/", room)
                return
        await self.send(path, lambda _, native: native.leave_elsewhere(name_of(sid), name_of(room)))

    async def close_room(self, room: Hashable, path: str | None) -> None:
        name = name_of(room)
        if isinstance(name, str) and self.find(name, path):
            raise ValueError("cannot close a sid room")
        await self.send(path, lambda _, native: native.close_room(name))

    async def disconnect_elsewhere(self, sid: str, path: str | None) -> None:
        await self.send(path, lambda _, native: native.disconnect_elsewhere(name_of(sid)))

    async def send(
        self, path: str | None, action: Callable[[Running, _native.Namespace], None]
    ) -> None:
        """Passes a message to the engine.

        Local clients have it when this returns, so that an acknowledgement cannot overtake it.
        """
        while True:
            running = (
                self.server
                if self.server and self.server.is_ready and not self.server.is_draining
                else await self.sender()
            )
            if running is None:
                return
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
                        node.read()
        if node.is_emitter and self.options.auto_flush:
            # A job's process can end with `os._exit` at any moment.
            try:
                await running.flush(AUTO_FLUSH_SECONDS)
            except LostError as error:
                logger.warning("%s", error)


class ServerHooks:
    """See `_private.Hooks`."""

    def __init__(self, core: Core, internals: Internals) -> None:
        self._core = core
        self._internals = internals
        # The resume requests of the clients that are connecting, by session and namespace.
        self._resuming: dict[tuple[str, str], str | None] = {}

    @property
    def _serving(self) -> Serving | None:
        return self._core.server.serving if self._core.server else None

    async def on_request(self, environ: Environ, start_response: Any) -> Any:
        if file := _replay.client_file(environ):
            return await self._internals.respond(*file, environ, start_response)
        if self._core.is_stopped():
            return await refuse(self._internals, "503 Service Unavailable", environ, start_response)
        await self._core.restart_if_replaced(self._internals)
        running = await self._core.start_server()
        running.node.runtime.enter(is_serving=True)
        assert running.serving
        return await running.serving.handle(environ, start_response)

    async def on_websocket(self, websocket: Any, proceed: Function) -> Any:
        return await (
            self._serving.serve_websocket(websocket, proceed)
            if self._serving
            else call(proceed, websocket)
        )

    async def on_connect(self, eio_sid: str, path: str, auth: Any, proceed: Function) -> None:
        if eio_sid not in (self._serving.sessions.by_id if self._serving else ()):
            # A test client makes no requests.
            await self._core.restart_if_replaced(self._internals)
            await self._core.start_for_test_client()
        auth, self._resuming[eio_sid, path] = _replay.split_auth(auth)
        try:
            await call(proceed, auth)
        except NamespaceRefused as error:
            logger.warning("refused a client: %s", error)
            self.on_packet(
                eio_sid,
                self._internals.packet_class(
                    packet.CONNECT_ERROR, data="Unable to connect", namespace=path
                ),
            )
        except BaseException:
            if not self._internals.server.always_connect:
                self._remove(eio_sid, path)
            raise
        finally:
            self._resuming.pop((eio_sid, path), None)
        found = self._core.find(
            self._internals.server.manager.sid_from_eio_sid(eio_sid, path), path
        )
        if found and found[1].is_leaving:
            await found[0].send_away(found[1])

    def on_new_id(self, plain: str) -> str:
        return self._serving.name_session(plain) if self._serving else plain

    def on_session_opened(self, eio_sid: str) -> None:
        if self._serving:
            self._serving.open_session(eio_sid)

    def on_session_closing(self, eio_sid: str) -> None:
        session = self._serving.sessions.by_id.get(eio_sid) if self._serving else None
        if session and self._core.options.keep_missed:
            # Disconnect handlers often leave rooms. The client must not hear of that, or it would
            # give up its tickets.
            session.is_closed = True

    def on_session_closed(self, eio_sid: str) -> None:
        running = self._core.server
        if running is None or running.serving is None:
            return
        running.serving.sessions.forget(eio_sid)
        sid_of = self._internals.server.manager.sid_from_eio_sid
        for path in list(running.namespaces.by_path):
            if sid_of(eio_sid, path):
                running.node.runtime.spawn(self._remove_later(running, eio_sid, path))

    async def _remove_later(self, running: Running, eio_sid: str, path: str) -> None:
        await running.node.runtime.sleep(HANDLER_SECONDS)
        while (eio_sid, path) in self._resuming:
            await running.node.runtime.sleep(HANDLER_SECONDS)
        self._remove(eio_sid, path)

    def _remove(self, eio_sid: str, path: str) -> None:
        """python-socketio keeps a client for ever if its connect or disconnect handler has raised
        an exception.
        """
        if sid := self._internals.server.manager.sid_from_eio_sid(eio_sid, path):
            self.on_disconnect(sid, path)

    def on_packet(self, eio_sid: str, sent: Any) -> bool:
        """Queues a packet so that no other thread's comes between it and its attachments."""
        session = self._serving.sessions.by_id.get(eio_sid) if self._serving else None
        if session is None:
            return False
        frames = frames_of(sent.encode())
        with self._core.locked():
            if self._core.options.keep_missed and self._core.server:
                # A ticket must precede the acknowledgement of a join, and its end must precede the
                # DISCONNECT packet.
                self._core.server.node.read()
            if backlog := session.backlog:
                backlog.charge(sum(frame.charged for frame in frames))
            found = (
                self._core.find(sent.data["sid"], sent.namespace)
                if sent.packet_type == packet.CONNECT
                else None
            )
            if found:
                self._internals.connect_early(found[1].sid, sent.namespace)
            session.write(frames)
            if found:
                found[0].native.connected(found[1].number)
        return True

    def on_enter(
        self, sid: str, namespace: str, room: Hashable, eio_sid: str | None = None
    ) -> None:
        running = self._core.server
        with self._core.locked():
            found = self._core.find(sid, namespace)
            if found:
                return found[0].enter(found[1], room)
            if running is None or running.serving is None or room is not None or eio_sid is None:
                self._internals.enter_room(sid, namespace, room, eio_sid=eio_sid)
                return
            try:
                opened = running.namespaces.open(namespace)
            except Error as error:
                raise NamespaceRefused(error) from None
            self._internals.enter_room(sid, namespace, None, eio_sid=eio_sid)
            session = running.serving.sessions.by_id.get(eio_sid)
            client = opened.connect(
                sid, eio_sid, session, self._resuming.get((eio_sid, namespace)) if session else None
            )
            if not self._internals.hides_pending_clients:
                opened.native.accept(client.number)

    def on_leave(self, sid: str, namespace: str, room: Hashable) -> None:
        with self._core.locked():
            if found := self._core.find(sid, namespace):
                found[0].leave(found[1], room)
            else:
                self._internals.leave_room(sid, namespace, room)

    def on_disconnect(self, sid: str, namespace: str, **kwargs: Any) -> None:
        with self._core.locked():
            if found := self._core.find(sid, namespace):
                found[0].disconnect(found[1])
            self._internals.remove_client(sid, namespace, **kwargs)


class NamespaceRefused(Error):
    """The path of a namespace is invalid, or there are too many."""
