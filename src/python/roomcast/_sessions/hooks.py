"""The hooks that a Socket.IO server calls, for its requests, sessions, packets and rooms."""

import contextlib
from collections.abc import Hashable
from typing import Any

from socketio import packet

from .. import _replay
from .._adapter import Adapter
from .._disconnects import HANDLER_SECONDS
from .._errors import Error, StartError, logger, warn_once
from .._forwarding.serving import Serving, refuse
from .._lifecycle.running import Server
from .._private import Environ, Function, Internals
from .._runtime import call
from .codec import frames_of


class ServerHooks:
    """See `_private.Hooks`."""

    def __init__(self, adapter: Adapter, internals: Internals) -> None:
        self._adapter = adapter
        self._core = adapter.core
        self._internals = internals
        # The resume requests of the clients that are connecting, by session and namespace.
        self._resuming: dict[tuple[str, str], str | None] = {}

    @property
    def _serving(self) -> Serving | None:
        server = self._core.server
        return server.serving if server else None

    async def on_request(self, environ: Environ, start_response: Any) -> Any:
        if file := _replay.client_file(environ):
            return await self._internals.respond(*file, environ, start_response)
        try:
            running = await self._core.serve(self._internals, environ)
        except StartError as error:
            # Some web servers do not log the exceptions of requests.
            warn_once(f"roomcast cannot start: {error}")
            raise
        if running is None:
            return await refuse(self._internals, "503 Service Unavailable", environ, start_response)
        running.node.runtime.enter(is_serving=True)
        return await running.serving.handle(environ, start_response)

    def on_response(self, body: bytes, environ: Environ) -> list[bytes]:
        serving = self._serving
        return serving.unread.watch(body, environ) if serving else [body]

    async def on_websocket(self, websocket: Any, proceed: Function) -> Any:
        return await (
            self._serving.serve_websocket(websocket, proceed)
            if self._serving
            else call(proceed, websocket)
        )

    async def on_connect(self, eio_sid: str, path: str, auth: Any, proceed: Function) -> None:
        open_sessions = self._internals.server.environ
        if eio_sid not in open_sessions:
            # Engine.IO still reads the WebSocket of a session that this server has closed.
            return
        if eio_sid not in (self._serving.sessions.by_id if self._serving else ()):
            # A test client makes no requests.
            await self._adapter.test_clients.on_connect(self._internals)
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
        except BaseException as error:
            if (
                isinstance(error, KeyError)
                and error.args == (eio_sid,)
                and eio_sid not in open_sessions
            ):
                # The session has closed before python-socketio could call the connect handler.
                return self._remove(eio_sid, path)
            if not self._internals.server.always_connect:
                self._remove(eio_sid, path)
            raise
        finally:
            self._resuming.pop((eio_sid, path), None)
        found = self._adapter.find(
            self._internals.server.manager.sid_from_eio_sid(eio_sid, path), path
        )
        if found and found[1].is_leaving:
            await found[0].send_away(found[1])
        elif found and self._core.options.keep_missed and self._internals.server.always_connect:
            with self._adapter.locked():
                found[0].native.admitted(found[1].number)

    def on_handler(self, event: object) -> contextlib.AbstractContextManager[None]:
        serving = self._serving
        return serving.sessions.handlers.track(event) if serving else contextlib.nullcontext()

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
        if running is None:
            return
        running.serving.sessions.forget(eio_sid)
        sid_of = self._internals.server.manager.sid_from_eio_sid
        for path in list(running.namespaces.by_path):
            if sid_of(eio_sid, path):
                running.node.runtime.spawn(self._remove_later(running, eio_sid, path))

    async def _remove_later(self, running: Server, eio_sid: str, path: str) -> None:
        await running.node.runtime.sleep(HANDLER_SECONDS)
        while (eio_sid, path) in self._resuming:
            await running.node.runtime.sleep(HANDLER_SECONDS)
        self._remove(eio_sid, path)

    def _remove(self, eio_sid: str, path: str) -> None:
        """python-socketio keeps a client for ever if its connect or disconnect handler raises."""
        if sid := self._internals.server.manager.sid_from_eio_sid(eio_sid, path):
            self.on_disconnect(sid, path)

    def on_packet(self, eio_sid: str, sent: Any) -> bool:
        """Queues a packet so that no other thread's comes between it and its attachments."""
        session = self._serving.sessions.by_id.get(eio_sid) if self._serving else None
        if session is None:
            return False
        frames = frames_of(sent.encode())
        with self._adapter.locked():
            leaving = None
            if sent.packet_type == packet.DISCONNECT:
                sid = self._internals.server.manager.sid_from_eio_sid(eio_sid, sent.namespace)
                leaving = self._adapter.find(sid, sent.namespace)
            if self._core.options.keep_missed and self._core.server:
                if leaving and not leaving[1].is_leaving:
                    leaving[0].native.send_held(leaving[1].number)
                # A ticket must precede the acknowledgement of a join. Its end, and the messages
                # that a gate has held back, must precede the DISCONNECT packet.
                self._core.server.node.read()
            if backlog := session.backlog:
                backlog.charge(sum(frame.charged for frame in frames))
            found = (
                self._adapter.find(sent.data["sid"], sent.namespace)
                if sent.packet_type == packet.CONNECT
                else None
            )
            if found:
                self._internals.connect_early(found[1].sid, sent.namespace)
            session.write(frames)
            if found:
                if not self._internals.server.always_connect and not found[1].is_leaving:
                    found[0].native.admitted(found[1].number)
                found[0].native.connected(found[1].number)
            if leaving:
                leaving[1].is_leaving = True
        return True

    def on_enter(
        self, sid: str, namespace: str, room: Hashable, eio_sid: str | None = None
    ) -> None:
        running = self._core.server
        with self._adapter.locked():
            found = self._adapter.find(sid, namespace)
            if found:
                return found[0].enter(found[1], room)
            if running is None or room is not None or eio_sid is None:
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
        with self._adapter.locked():
            if found := self._adapter.find(sid, namespace):
                found[0].leave(found[1], room)
            else:
                self._internals.leave_room(sid, namespace, room)

    def on_disconnect(self, sid: str, namespace: str, **kwargs: Any) -> None:
        with self._adapter.locked():
            if found := self._adapter.find(sid, namespace):
                found[0].disconnect(found[1])
            self._internals.remove_client(sid, namespace, **kwargs)


class NamespaceRefused(Error):
    """The path of a namespace is invalid, or there are too many."""
