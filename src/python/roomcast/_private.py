"""Every use of a private interface of python-socketio and python-engineio.

`Internals` checks their names when a server is created, and `_trial` their behaviour.
"""

import base64
import contextlib
import functools
import hashlib
import importlib.metadata
import inspect
import operator
import re
import sys
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any, Protocol

import socketio

from . import _disconnects
from ._errors import StartError
from ._runtime import Task, call, run

Environ = dict[str, Any]
Function = Callable[..., Any]
Headers = list[tuple[str, str]]

_SERVER_NEEDS = (
    "_handle_connect _handle_disconnect _handle_eio_connect _handle_eio_disconnect "
    "_send_eio_packet _send_packet environ packet_class "
    "eio._async eio._cors_headers eio.generate_id eio.handle_request eio.sockets "
    "manager._generate_ack_id manager.basic_disconnect manager.basic_enter_room "
    "manager.basic_leave_room manager.callbacks manager.pending_disconnect manager.rooms"
)
# The oldest and the newest versions in the tests.
TESTED = {"socketio": ("5.10", "5.20"), "engineio": ("4.8", "4.16")}
# In the environ of a request that another server has forwarded: its `Responder`.
FORWARDED = "roomcast.forwarded"


class Responder(Protocol):
    def respond(self, status: str, headers: Headers, body: bytes) -> None: ...
    def accept(self) -> Any: ...


class Hooks(Protocol):
    """Takes over parts of a server. Each `proceed` is the library's own behaviour."""

    async def on_request(self, environ: Environ, start_response: Any) -> Any: ...
    async def on_websocket(self, websocket: Any, proceed: Function) -> Any: ...
    async def on_connect(self, eio_sid: str, path: str, auth: Any, proceed: Function) -> None: ...
    def on_new_id(self, plain: str) -> str: ...
    def on_session_opened(self, eio_sid: str) -> None: ...
    def on_session_closing(self, eio_sid: str) -> None: ...
    def on_session_closed(self, eio_sid: str) -> None: ...
    def on_packet(self, eio_sid: str, sent: Any) -> bool: ...
    def on_enter(
        self, sid: str, namespace: str, room: Hashable, eio_sid: str | None = None
    ) -> None: ...
    def on_leave(self, sid: str, namespace: str, room: Hashable) -> None: ...
    def on_disconnect(self, sid: str, namespace: str, **kwargs: Any) -> None: ...


def unsupported(reason: object) -> StartError:
    installed = " with ".join(f"python-{name} {_version(name)}" for name in TESTED)
    tested = " with ".join(f"python-{name} {' to '.join(it)}" for name, it in TESTED.items())
    return StartError(f"roomcast does not support {installed} ({reason}): install {tested}")


@functools.cache
def are_tested() -> bool:
    """Whether both libraries have tested versions, and the code that was installed as those."""

    def numbers(version: str) -> list[int]:
        return [int(part) for part in re.findall(r"\d+", version)[:2]]

    return all(
        numbers(oldest) <= numbers(_version(name)) <= numbers(newest) and _is_unchanged(name)
        for name, (oldest, newest) in TESTED.items()
    )


def _version(name: str) -> str:
    try:
        return importlib.metadata.version(f"python-{name}")
    except importlib.metadata.PackageNotFoundError:
        return "of an unknown version"


def _is_unchanged(name: str) -> bool:
    """A patched or vendored copy still has the version of the installed one."""
    folder = Path(sys.modules[name].__file__ or "").parent
    files = importlib.metadata.files(f"python-{name}") or []
    recorded = {it.name: it.hash for it in files if it.parent.name == name and it.suffix == ".py"}
    try:
        for file, expected in recorded.items():
            digest = hashlib.sha256((folder / file).read_bytes()).digest()
            if not expected or base64.urlsafe_b64encode(digest).decode()[:-1] != expected.value:
                return False
    except OSError:
        return False
    return bool(recorded)


class Internals:
    """A Socket.IO server with its manager and its Engine.IO server."""

    def __init__(self, server: Any, is_async: bool) -> None:
        try:
            operator.attrgetter(*_SERVER_NEEDS.split())(server)
            self._driver = server.eio._async
            operator.itemgetter(
                "websocket", *(["translate_request", "make_response"] if is_async else [])
            )(self._driver)
        except (AttributeError, KeyError) as error:
            raise unsupported(error) from error
        self.server = server
        self.eio = server.eio
        self.is_async = is_async
        self.packet_class = server.packet_class
        # The application of aiohttp or Sanic to which the server is attached.
        self.web_app: object = None
        manager = self._manager = server.manager
        # Older versions count a client as connected while its connect handler runs.
        self.hides_pending_clients = hasattr(manager, "is_pre_connected")
        # The clients between `connect_early` and python-socketio's own call.
        self.connected_early: set[str] = set()
        # From the class, because an application factory gives the same manager to several servers
        # in turn.
        self.enter_room: Function = functools.partial(type(manager).basic_enter_room, manager)
        self.leave_room: Function = functools.partial(type(manager).basic_leave_room, manager)
        self.remove_client: Function = functools.partial(type(manager).basic_disconnect, manager)
        self.add_callback: Callable[[str, Function], int] = manager._generate_ack_id
        self._handle_request = self.eio.handle_request

    def install(self, hooks: Hooks) -> None:
        self._manager.basic_enter_room = hooks.on_enter
        self._manager.basic_leave_room = hooks.on_leave
        self._manager.basic_disconnect = hooks.on_disconnect
        self._hook_server(hooks)
        self._hook_driver(hooks)
        if self.eio.async_mode == "threading":
            self._hook_disconnects()

    def adapt(self, function: Callable[..., Task[Any]]) -> Function:
        """A coroutine function in the form that this server calls."""
        return function if self.is_async else lambda *args, **kwargs: run(function(*args, **kwargs))

    async def serve(self, environ: Environ, start_response: Any = None) -> Any:
        """Lets Engine.IO handle a request."""
        if self.is_async:
            return await self._handle_request(environ)
        if FORWARDED not in environ:
            return await call(self._handle_request, environ, start_response)
        head: list[Any] = []
        body = self._handle_request(environ, lambda *args: head.extend(args))
        return environ[FORWARDED].respond(head[0], head[1], b"".join(body)) if head else None

    async def respond(
        self,
        status: str,
        headers: Headers,
        body: bytes,
        environ: Environ,
        start_response: Any = None,
    ) -> Any:
        if FORWARDED in environ:
            return environ[FORWARDED].respond(status, headers, body)
        if not self.is_async:
            start_response(status, headers)
            return [body]
        if getattr(environ.get("tornado.handler"), "ws_connection", None):
            # Tornado has already accepted the WebSocket.
            return environ["tornado.handler"].close()
        return await call(self._driver["make_response"], status, headers, body, environ)

    async def accept_websocket(
        self, handler: Callable[[Any], Task[Any]], environ: Environ, start_response: Any = None
    ) -> Any:
        if FORWARDED in environ:
            await handler(environ[FORWARDED].accept())
            return None
        websocket = self._driver["websocket"](self.adapt(handler), self.eio)
        if tornado := environ.get("tornado.handler"):
            # The driver does not wait for its writes, so Tornado would buffer without a limit.
            async def send(message: str | bytes) -> None:
                await tornado.write_message(message, binary=isinstance(message, bytes))

            websocket.send = send
        return await (
            websocket(environ) if self.is_async else call(websocket, environ, start_response)
        )

    def cors_headers(self, environ: Environ) -> Headers:
        return list(self.eio._cors_headers(environ))

    def rename_in_admin_ui(self, old: str, new: str) -> None:
        """The instrumentation reads the manager's `host_id` once, which may be before a fork."""
        for handlers in self.server.handlers.values():
            admin = getattr(handlers.get("connect"), "__self__", None)
            if admin is not None and getattr(admin, "server_id", None) == old:
                admin.server_id = new

    def handshake(self, eio_sid: str) -> Environ:
        return dict(self.server.environ.get(eio_sid, {}))

    def connect_early(self, sid: str, path: str) -> None:
        """python-socketio counts a client as connected only after its CONNECT packet, and ignores
        other threads' calls until then.
        """
        if (
            self.eio.async_mode == "threading"
            and self.hides_pending_clients
            and self._manager.is_pre_connected(sid, path)
        ):
            socketio.Manager.connect(self._manager, sid, path)
            self.connected_early.add(sid)

    def is_disconnected(self, sid: str, path: str) -> bool:
        """Also true while the client's disconnect handler runs."""
        return sid not in self._manager.rooms.get(path, {}).get(
            None, ()
        ) or sid in self._manager.pending_disconnect.get(path, ())

    def remove_callback(self, sid: str, ack: int) -> None:
        self._manager.callbacks.get(sid, {}).pop(ack, None)

    def send_unmanaged(self, eio_sid: str, frame: object) -> Any:
        """Sends to a client without a session.

        Flask-SocketIO's test client replaces this method of the server.
        """
        return self.server._send_eio_packet(eio_sid, frame)

    def _hook_server(self, hooks: Hooks) -> None:
        server = self.server
        handle_connect = server._handle_connect
        open_session = server._handle_eio_connect
        close_session = server._handle_eio_disconnect
        send_packet = server._send_packet
        drop_session = self.eio.disconnect
        generate_id = self.eio.generate_id

        async def connect(eio_sid: str, path: str | None, auth: Any) -> None:
            await hooks.on_connect(
                eio_sid, path or "/", auth, functools.partial(handle_connect, eio_sid, path)
            )

        async def opened(eio_sid: str, environ: Environ) -> Any:
            if eio_sid in self.eio.sockets:
                hooks.on_session_opened(eio_sid)
            return await call(open_session, eio_sid, environ)

        async def closed(eio_sid: str, *reason: str) -> None:
            hooks.on_session_closing(eio_sid)
            try:
                # Newer versions of Engine.IO pass a reason that older versions of Socket.IO do not
                # take.
                await call(close_session, eio_sid, *reason[:reasons])
            finally:
                hooks.on_session_closed(eio_sid)

        async def send(eio_sid: str, packet: Any) -> None:
            if not hooks.on_packet(eio_sid, packet):
                await call(send_packet, eio_sid, packet)

        async def drop(sid: str | None = None) -> None:
            # Engine.IO calls this after a failed poll, and would delete the session while its
            # disconnect handlers run.
            session = self.eio.sockets.get(sid)
            if session is None or session.closed or not session.closing:
                await call(drop_session, sid)

        reasons = len(inspect.signature(close_session).parameters) - 1
        server._handle_connect = self.adapt(connect)
        server._handle_eio_connect = self.adapt(opened)
        server._handle_eio_disconnect = self.adapt(closed)
        server._send_packet = self.adapt(send)
        self.eio.on("connect", server._handle_eio_connect)
        self.eio.on("disconnect", server._handle_eio_disconnect)
        self.eio.disconnect = self.adapt(drop)
        self.eio.generate_id = lambda: hooks.on_new_id(generate_id())

    def _hook_disconnects(self) -> None:
        server = self.server
        handle_disconnect = server._handle_disconnect

        def client_left(eio_sid: str, path: str | None, *args: Any, **kwargs: Any) -> None:
            _disconnects.attempt(handle_disconnect, eio_sid, path, *args, **kwargs)
            if sid := self._manager.sid_from_eio_sid(eio_sid, path or "/"):
                _disconnects.wait_for_handler(sid)

        server._handle_disconnect = client_left
        server.disconnect = functools.wraps(server.disconnect)(
            functools.partial(_disconnects.attempt, server.disconnect)
        )

    def _hook_driver(self, hooks: Hooks) -> None:
        """Wraps Engine.IO's driver, which already hides the differences between web servers."""

        async def handle_request(request: Any, *args: Any, **kwargs: Any) -> Any:
            environ = await call(self._driver["translate_request"], request, *args, **kwargs)
            return await hooks.on_request(environ, None) if environ else None

        def websocket(proceed: Function, _: object) -> Function:
            async def handler(websocket: Any) -> Any:
                return await hooks.on_websocket(websocket, proceed)

            return self.adapt(functools.partial(self.accept_websocket, handler))

        def create_route(app: object, *args: Any) -> None:
            self.web_app = app
            self._driver["create_route"](app, *args)

        self.eio.handle_request = handle_request if self.is_async else self.adapt(hooks.on_request)
        self.eio._async = {
            **self._driver,
            "websocket": self._driver["websocket"] and websocket,
            "create_route": create_route,
            "translate_request": lambda environ: environ,
            "make_response": self.respond,
        }


class EngineSocket:
    """The socket of an Engine.IO session.

    Its transport takes all queued packets at once, by calling `poll`.
    """

    def __init__(
        self, internals: Internals, eio_sid: str, poll: Callable[[], Task[list[Any]]]
    ) -> None:
        self._socket = internals.eio.sockets[eio_sid]
        self._empty = internals.eio.get_queue_empty_exception()
        self._queue = self._socket.queue
        self.put: Callable[[object], None] = self._queue.put_nowait
        self.poll: Function = self._socket.poll
        self._socket.poll = internals.adapt(poll)

    def limit_batches(self, packets: int) -> None:
        self._socket.queue = _BatchedQueue(self._queue, packets, self._empty)

    def is_busy(self) -> bool:
        return bool(self._socket.upgrading or not self._queue.empty())

    def is_upgrading(self) -> bool:
        return bool(self._socket.upgrading)

    def end_upgrade(self) -> None:
        """After a broken upgrade, Engine.IO would answer every poll with nothing."""
        self._socket.upgrading = False

    def clear(self) -> None:
        with contextlib.suppress(self._empty):
            while True:
                self._queue.get_nowait()
                self._queue.task_done()

    async def close(self) -> None:
        """Closes without a close packet, after which Python clients would not reconnect."""
        await call(self._socket.close, wait=False, abort=True)


class _BatchedQueue:
    """A poll waits for one packet, and then takes more until the queue is empty.

    This one seems empty after `limit` packets.
    """

    def __init__(self, queue: Any, limit: int, empty: type[Exception]) -> None:
        self._queue = queue
        self._limit = limit
        self._empty = empty
        self._taken = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._queue, name)

    def get(self, block: bool = True, **timeout: float) -> Any:
        if not block:
            return self.get_nowait()
        self._taken = 1
        return self._queue.get(**timeout)

    def get_nowait(self) -> Any:
        if self._taken >= self._limit:
            raise self._empty
        self._taken += 1
        return self._queue.get_nowait()
