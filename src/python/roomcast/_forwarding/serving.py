"""A worker that serves clients: routes their requests, and sends them away when it ends."""

import asyncio
import contextvars
import dataclasses
import itertools
import json
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

from .. import _messages
from .._errors import Error, warn_once
from .._lifecycle.shutdown_times import CLIENTS_SECONDS
from .._node import Node
from .._private import FORWARDED, Environ, Function, Internals
from .._runtime import Condition, call
from .._sessions.connection import STEP_SECONDS
from .._sessions.sessions import Session, Sessions
from .._writes import Writes
from . import FAILED, Forwarding
from .channel import Channel
from .unread import UnreadResponses

# The length of a session id that names a Python or Node.js server.
NAMED_ID_LENGTH = 36
# How long the last clients get to close their connections, in steps of `STEP_SECONDS`.
CLOSING_STEPS = 100
# python-socketio's client disconnects if the response to a poll has more packets.
PYTHON_CLIENT_PACKETS = 16


@dataclasses.dataclass
class _Request:
    session: Session | None
    # The parameter `t` of a handshake, until its session has an id.
    handshake_token: str | None
    user_agent: str


_current: contextvars.ContextVar[_Request | None] = contextvars.ContextVar(
    "roomcast_request", default=None
)


def is_in_handler() -> bool:
    """Whether this task handles a client's request, or descends from one that does."""
    return _current.get() is not None


class Serving:
    def __init__(self, node: Node, internals: Internals, writes: Writes) -> None:
        self.sessions = Sessions(node, internals, writes)
        self.forwarding = Forwarding(node, internals, self.sessions, self.handle)
        self.unread = UnreadResponses(node, internals)
        self.is_leaving = False
        #: The channels of `sticky` that last until they are ended.
        self.lasting: set[Channel] = set()
        #: The seconds by which `release_clients` has outlasted the time for the batches.
        self.overtime = 0.0
        self._node = node
        self._internals = internals
        self._is_displaced = False
        self._refuses_polls = False
        self._is_released = False
        self._changed = Condition(node.runtime)
        node.handlers["displaced"] = self._on_displaced

    async def handle(self, environ: Environ, start_response: Any) -> Any:
        native = self._node.native
        query = dict(reversed(parse_qsl(environ.get("QUERY_STRING", ""))))
        eio_sid = query.get("sid")
        session = self.sessions.by_id.get(eio_sid or "")
        is_poll = environ["REQUEST_METHOD"] == "GET" and query.get("transport") == "polling"
        if eio_sid is None:
            if not (await self.has_met_cluster() and self.takes(b"")):
                return await refuse(
                    self._internals, "503 Service Unavailable", environ, start_response
                )
            self._check_web_server(environ)
            if is_poll:
                self.forwarding.passing.expect(environ)
        elif session:
            if is_poll and await self._node.is_repeated_poll(eio_sid, query.get("t", "")):
                # The client must notice that it has missed messages.
                await session.close()
                return await refuse(self._internals, "400 Bad Request", environ, start_response)
        else:
            is_elsewhere = native.is_elsewhere(eio_sid)
            if is_elsewhere and FORWARDED not in environ:
                # A POST is short, so it is still forwarded. If it failed, python-socketio's client
                # would stay mute until its poll returns.
                if self._refuses_polls and is_poll:
                    # The session is intact, and a load balancer can retry on another server.
                    return await refuse(
                        self._internals, "503 Service Unavailable", environ, start_response
                    )
                response = await self.forwarding.forward(eio_sid, environ, start_response)
                if response is not FAILED:
                    return response
            is_foreign = (
                self._is_alone()
                if is_elsewhere
                else is_elsewhere is None and len(eio_sid) == NAMED_ID_LENGTH
            )
            if is_foreign and not self.is_leaving:
                warn_once(
                    "got a request for a session of another cluster. That is normal just after "
                    "all workers were restarted. Otherwise they "
                    "do not find each other: on one machine give them the same `cluster` name, "
                    "and on several set ROOMCAST_SECRET, "
                    "ROOMCAST_LISTEN and ROOMCAST_SEEDS"
                )
            if is_elsewhere:
                return await refuse(self._internals, "400 Bad Request", environ, start_response)
        request = _Request(
            session,
            query.get("t", "") if eio_sid is None else None,
            environ.get("HTTP_USER_AGENT", ""),
        )
        _current.set(request)
        try:
            return await self._internals.serve(environ, start_response)
        finally:
            # Tasks and threads keep their context after the request.
            request.session = request.handshake_token = None

    def name_session(self, plain: str) -> str:
        """Adds this server to the id of a new session.

        The same function makes socket ids, which stay as they are.
        """
        request = _current.get()
        if request is None or request.handshake_token is None:
            return plain
        named = self._node.native.name_session(plain, request.handshake_token)
        request.handshake_token = None
        return named

    def open_session(self, eio_sid: str) -> None:
        session = self.sessions.open(eio_sid)
        if request := _current.get():
            request.session = session
            if request.user_agent.lower().startswith("python"):
                session.socket.limit_batches(PYTHON_CLIENT_PACKETS)

    async def serve_websocket(self, websocket: Any, proceed: Function) -> Any:
        request = _current.get()
        session = request.session if request else None
        with self.sessions.track(websocket) as connection:
            if session is None:
                return await call(proceed, websocket)
            if session.connection:
                # Either of the two may complete the upgrade.
                session.forgo_wire()
                return await call(proceed, websocket)
            session.connection = connection
            try:
                return await call(proceed, websocket)
            except OSError:
                # A client that is sent away during its upgrade closes the probe at once. Engine.IO
                # does not expect that, and the web server would log a traceback.
                if not session.socket.is_upgrading():
                    raise
            except asyncio.CancelledError:
                # Sanic cancels the handler of a lost connection, at times just before Engine.IO
                # would close the session. Its client would stay until the ping timeout.
                if session.socket.is_upgraded():
                    await session.socket.close_as_lost()
                raise
            finally:
                session.connection = None
                session.socket.end_upgrade()
                if session.is_closed:
                    session.discard()
        return []

    def has_clients(self) -> bool:
        """A client counts until its disconnect handler has finished."""
        sessions = self.sessions
        return bool(
            sessions.by_id or sessions.connections or self.forwarding.lasting or self.lasting
        )

    def takes(self, query: bytes) -> bool:
        """Whether a browser may stay for a request. An open session may in any case."""
        return not (self.is_leaving or self._is_displaced) or b"sid=" in query

    def add_lasting(self, channel: Channel) -> None:
        self.lasting.add(channel)
        if self._refuses_polls:
            channel.end()

    async def release_clients(self) -> None:
        """Sends all clients away in batches, so that they do not reconnect to the other workers at
        once. Then waits for their handlers.
        """
        self.sessions.handlers.excuse_caller()
        with self._node.lock:
            if not self.is_leaving:
                self.is_leaving = True
                self._node.runtime.spawn(self._release())
        await self._changed.wait_for(lambda: self._is_released)

    async def thin_out_clients(self) -> None:
        """Announces that this server leaves, and sends its present clients away in batches."""

        def close_batch(_: _messages.Answer, size: bytes) -> None:
            for close in itertools.islice(remaining, int(size)):
                close()

        closers = self._closers()
        remaining = iter(closers)
        native = self._node.native
        await self._node.request(lambda id: native.leave(id, len(closers)), close_batch).result()

    async def _release(self) -> None:
        began = time.monotonic()
        try:
            await self.thin_out_clients()
            # The handlers' time includes the wait for the last connections.
            self.sessions.handlers_deadline()
            self._refuses_polls = True
            for _ in range(CLOSING_STEPS):
                if not self.has_clients():
                    break
                for close in self._closers():
                    close()
                await self._node.runtime.sleep(STEP_SECONDS)
            self.forwarding.abandon_upgrades()
            for exchange in self.forwarding.lasting.copy():
                exchange.hang_up()
            while any(it.is_hanging_up for it in self.sessions.connections.copy()):
                await self._node.runtime.sleep(STEP_SECONDS)
            for connection in self.sessions.connections.copy():
                connection.give_up()
            await self.sessions.wait_for_handlers()
        except Error:
            pass  # the process exits, and has drained
        finally:
            self.overtime = max(time.monotonic() - began - CLIENTS_SECONDS, 0)
            self._is_released = True
            self._changed.notify()

    async def has_met_cluster(self) -> bool:
        """A new server waits for that, except in a container."""
        native = self._node.native
        if native.awaits_cluster():
            return False
        if native.is_searching():
            try:
                await self._node.request(native.admit_handshake).result()
            except Error:
                return False
        return True

    def _closers(self) -> list[Callable[[], None]]:
        runtime = self._node.runtime

        def closer(session: Session) -> Callable[[], None]:
            return lambda: runtime.spawn(session.close_when_idle())

        own = [
            closer(session)
            for session in self.sessions.by_id.copy().values()
            if not session.is_closed
        ]
        forwarded = [exchange.hang_up for exchange in self.forwarding.lasting.copy()]
        return [*own, *forwarded, *(channel.end for channel in self.lasting.copy())]

    def _on_displaced(self, header: _messages.Displaced, _: bytes) -> None:
        self._is_displaced = header["displaced"]
        if self._is_displaced:
            for close in self._closers():
                close()

    def _is_alone(self) -> bool:
        """Servers without any secret take each other's session ids for their cluster's."""
        native = self._node.native
        return not native.can_find_servers and len(json.loads(native.members())) <= 1

    def _check_web_server(self, environ: Environ) -> None:
        if (
            environ.get("wsgi.multithread") is False
            and self._internals.eio.async_mode == "threading"
        ):
            warn_once(
                "this worker serves one request at a time, so one client blocks it: use "
                "gunicorn's --threads 1000 --worker-connections 2000, or -k gevent"
            )


async def refuse(internals: Internals, status: str, environ: Environ, start_response: Any) -> Any:
    headers = [("Content-Type", "text/plain"), *internals.cors_headers(environ)]
    return await internals.respond(status, headers, b'"Connect again"', environ, start_response)
