"""Every use of a private interface of python-socketio and python-engineio.

`Internals` checks their names when a server is created, and `_trial` their behaviour.
"""

import asyncio
import base64
import contextlib
import functools
import hashlib
import importlib.metadata
import inspect
import math
import operator
import re
import sys
from collections.abc import Callable, Hashable
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any, Protocol

import socketio

from . import _disconnects
from ._errors import StartError
from ._patches.inspections import ADMIN_UI, ASYNC_ADMIN_UI
from ._runtime import Task, call, run

Environ = dict[str, Any]
Function = Callable[..., Any]
Headers = list[tuple[str, str]]

_SERVER_NEEDS = (
    "_handle_connect _handle_disconnect _handle_eio_connect _handle_eio_disconnect "
    "_send_eio_packet _send_packet _trigger_event environ packet_class "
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
    def on_response(self, body: bytes, environ: Environ) -> list[bytes]: ...
    async def on_websocket(self, websocket: Any, proceed: Function) -> Any: ...
    async def on_connect(self, eio_sid: str, path: str, auth: Any, proceed: Function) -> None: ...
    def on_handler(self, event: object) -> contextlib.AbstractContextManager[None]: ...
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


def is_defined_in(function: object, *prefixes: str) -> bool:
    """Whether a function or method is from such a module. A wrapper often copies `__module__`."""
    if type(function) is MethodType:
        function = function.__func__
    module: str = function.__globals__.get("__name__", "") if type(function) is FunctionType else ""
    return module.startswith(prefixes)


def module_of(wrapper: object) -> str:
    """The module with the code of any callable."""
    while type(wrapper) is MethodType or type(wrapper) is functools.partial:
        wrapper = wrapper.__func__ if isinstance(wrapper, MethodType) else wrapper.func
    # The proxies of wrapt pose as the function that they wrap.
    wrapper = getattr(wrapper, "_self_wrapper", wrapper)
    return str(getattr(wrapper, "__globals__", {}).get("__name__", type(wrapper).__module__))


def captured(function: Any, name: str) -> Any:
    """A variable of a closure, or `None`."""
    try:
        return function.__closure__[function.__code__.co_freevars.index(name)].cell_contents
    except (AttributeError, ValueError):
        return None


def behind_admin_ui(websocket: Any) -> tuple[object, Callable[[int, int], None] | None]:
    """Skips the Admin UI's wrapper of `send`, which only counts packets and their lengths.

    The second result adds to those two figures.
    """
    wrapper = getattr(websocket.send, "func", None)
    is_async = is_defined_in(wrapper, ASYNC_ADMIN_UI.module)
    if not (is_async or is_defined_in(wrapper, ADMIN_UI.module)):
        return websocket.send, None
    admin = captured(wrapper, "self")
    send = getattr(websocket, f"_Instrumented{'Async' if is_async else ''}Server__send", None)
    if send is None or not hasattr(getattr(admin, "event_buffer", None), "push"):
        (ASYNC_ADMIN_UI if is_async else ADMIN_UI).warn()
        return websocket.send, None

    def count(packets: int, length: int) -> None:
        admin.event_buffer.push("packetsOut", packets)
        admin.event_buffer.push("bytesOut", length)

    return send, count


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
        self._on_response: Callable[[bytes, Environ], list[bytes]] = lambda body, _: [body]

    def install(self, hooks: Hooks) -> None:
        self._on_response = hooks.on_response
        self._manager.basic_enter_room = hooks.on_enter
        self._manager.basic_leave_room = hooks.on_leave
        self._manager.basic_disconnect = hooks.on_disconnect
        self._hook_server(hooks)
        self._hook_driver(hooks)
        self._hook_failed_disconnects(hooks)
        self._hook_handlers(hooks)
        if self.eio.async_mode == "threading":
            self._hook_disconnects()
        else:
            self._hook_last_events()

    def adapt(self, function: Callable[..., Task[Any]]) -> Function:
        """A coroutine function in the form that this server calls."""
        return function if self.is_async else lambda *args, **kwargs: run(function(*args, **kwargs))

    async def serve(self, environ: Environ, start_response: Any = None) -> Any:
        """Lets Engine.IO handle a request."""
        if self.is_async:
            return await self._handle_request(environ)
        if FORWARDED not in environ:
            response = await call(self._handle_request, environ, start_response)
            # After a WebSocket, it is the result of the driver.
            is_body = type(response) is list and len(response) == 1 and type(response[0]) is bytes
            return self._on_response(response[0], environ) if is_body else response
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
        chunks = self._on_response(body, environ)
        if not self.is_async:
            start_response(status, headers)
            return chunks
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
                # Socket.IO skips this if a disconnect handler raises.
                server.environ.pop(eio_sid, None)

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

    def _hook_failed_disconnects(self, hooks: Hooks) -> None:
        """python-socketio leaves a client in its rooms if its disconnect handler raises."""
        trigger = self.server._trigger_event

        async def disconnected(path: str, sid: str, *args: Any) -> Any:
            try:
                return await call(trigger, "disconnect", path, sid, *args)
            except Exception:
                # A client can also emit an event with this name.
                if self.is_disconnected(sid, path):
                    hooks.on_disconnect(sid, path)
                raise

        guarded = self.adapt(disconnected)
        self.server._trigger_event = lambda event, *args, **kwargs: (
            guarded(*args) if event == "disconnect" else trigger(event, *args, **kwargs)
        )

    def _hook_handlers(self, hooks: Hooks) -> None:
        """Every event passes here, so this does without the extra coroutines of `adapt`."""
        trigger = self.server._trigger_event

        def tracked(event: object, *args: Any, **kwargs: Any) -> Any:
            with hooks.on_handler(event):
                return trigger(event, *args, **kwargs)

        async def awaited(event: object, *args: Any, **kwargs: Any) -> Any:
            with hooks.on_handler(event):
                return await trigger(event, *args, **kwargs)

        self.server._trigger_event = awaited if self.is_async else tracked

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

    def _hook_last_events(self) -> None:
        """Lets the handlers of a client's events start before its DISCONNECT removes its session.

        A forwarded POST takes longer, so the client more often sends both in the next one.
        """
        handle_disconnect = self.server._handle_disconnect

        async def client_left(eio_sid: str, *args: Any, **kwargs: Any) -> None:
            session = self.eio.sockets.get(eio_sid)
            if session and not session.closing:
                await call(self.eio.sleep, 0)
            await call(handle_disconnect, eio_sid, *args, **kwargs)

        self.server._handle_disconnect = self.adapt(client_left)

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
        self._socket.poll = self._own_poll = internals.adapt(poll)
        self.ping_timeout: float = internals.eio.ping_timeout

    def observer(self) -> str | None:
        """The module of any foreign code that sees the packets that the transport takes."""
        if self._socket.poll is not self._own_poll:
            return module_of(self._socket.poll)
        return None if is_defined_in(self.poll, "engineio.") else module_of(self.poll)

    def before_other_packets(self, callback: Callable[[], None]) -> None:
        """Calls back before anything enters the queue, except through `put` of this class."""
        self._batched().before_put = callback

    def limit_batches(self, packets: float) -> None:
        self._batched().most_packets = packets

    def leave_room_for_ping(self) -> None:
        self._batched().most_packets -= 1

    def limit_batch_bytes(self, size: float) -> None:
        self._batched().most_bytes = size

    def is_ping_queued(self) -> bool:
        """Also true if the ping has just been taken, and other packets wait."""
        return bool(self._socket.last_ping) and not self._queue.empty()

    def ignore_further_pongs(self) -> None:
        """Older versions of Engine.IO start another series of pings at each pong."""
        schedule_ping = self._socket.schedule_ping

        def on_pong() -> None:
            if self._socket.last_ping:
                schedule_ping()
                self._socket.last_ping = None

        self._socket.schedule_ping = on_pong

    def is_busy(self) -> bool:
        return bool(self._socket.upgrading or not self._queue.empty())

    def is_upgrading(self) -> bool:
        return bool(self._socket.upgrading)

    def is_upgraded(self) -> bool:
        return bool(self._socket.upgraded)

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

    async def close_as_lost(self) -> None:
        """Closes as Engine.IO does when a WebSocket has ended. Does nothing a second time."""
        # Engine.IO gives reasons since version 4.11.
        reasons = getattr(self._socket.server, "reason", None)
        reason = {"reason": reasons.TRANSPORT_CLOSE} if reasons else {}
        await call(self._socket.close, wait=False, abort=True, **reason)

    def _batched(self) -> "_BatchedQueue":
        if self._socket.queue is self._queue:
            self._socket.queue = _BatchedQueue(self._socket, self._empty)
        batched: _BatchedQueue = self._socket.queue
        return batched


class _BatchedQueue:
    """A poll waits for one packet, and then takes more until the queue is empty.

    This one seems empty after `most_packets`, or once the further ones have `most_bytes`. That
    size does not apply to a closing session, whose client cannot poll again.
    """

    def __init__(self, socket: Any, empty: type[Exception]) -> None:
        self.most_packets = math.inf
        self.most_bytes = math.inf
        self.before_put: Callable[[], None] | None = None
        self._socket = socket
        self._queue = socket.queue
        self._empty = empty
        self._taken = 0
        self._taken_bytes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._queue, name)

    def put(self, *args: Any, **kwargs: Any) -> Any:
        if self.before_put:
            self.before_put()
        return self._queue.put(*args, **kwargs)

    def put_nowait(self, packet: object) -> None:
        if self.before_put:
            self.before_put()
        self._queue.put_nowait(packet)

    def get(self, block: bool = True, **timeout: float) -> Any:
        if not block:
            return self.get_nowait()
        self._taken = 1
        self._taken_bytes = 0
        return self._queue.get(**timeout)

    def get_nowait(self) -> Any:
        is_full = self._taken_bytes >= self.most_bytes and not self._socket.closing
        if is_full or self._taken >= self.most_packets:
            raise self._empty
        packet = self._queue.get_nowait()
        self._taken += 1
        self._taken_bytes += getattr(packet, "charged", 0)
        return packet


_CLIENT_NEEDS = (
    "_connect_event _handle_disconnect _handle_eio_connect _handle_eio_disconnect _handle_error "
    "_reconnect_task _send_packet _trigger_event callbacks connection_namespaces namespaces "
    "packet_class eio._get_url_timestamp eio._read_loop_polling eio._read_loop_websocket "
    "eio._receive_packet eio._send_request eio.base_url eio.request_timeout eio.state "
    "eio.websocket_extra_options eio.ws"
)


class ClientSuperseded(Exception):
    """Ends the reader of an earlier connection, which would otherwise read the current one."""


class ClientHooks(Protocol):
    """Takes over parts of a client. Each `proceed` is the library's own behaviour."""

    def on_opened(self) -> None: ...
    def on_auth(self, namespace: str, auth: object) -> object: ...
    def on_emit(self, namespace: str, ack: int) -> None: ...
    async def on_packet(self, received: Any, proceed: Function) -> None: ...
    async def on_closed(self, proceed: Function) -> None: ...
    async def on_disconnect_event(self, trigger: Function) -> None: ...
    async def on_waited(self) -> None: ...


def prepare_simple_client(simple: Any, prepare: Callable[[Any], object]) -> None:
    """A simple client creates a new client in each call of `connect`."""
    try:
        create, current = simple.client_class, simple.client
    except AttributeError as error:
        raise StartError("a simple client needs python-socketio 5.13 or newer") from error
    simple.client_class = lambda *args, **kwargs: prepare(create(*args, **kwargs))
    if current:
        prepare(current)


class ClientInternals:
    """A Socket.IO client with its Engine.IO client."""

    def __init__(self, client: Any) -> None:
        if not isinstance(client, socketio.Client | socketio.AsyncClient):
            raise TypeError(f"expected a socketio.Client or AsyncClient, not {client!r}")
        try:
            operator.attrgetter(*_CLIENT_NEEDS.split())(client)
        except AttributeError as error:
            raise unsupported(error) from error
        self.is_async: bool = client.is_asyncio_based()
        self.packet_class = client.packet_class
        self._client = client
        self._eio = client.eio
        self._trigger_event = client._trigger_event
        # asyncio holds only weak references to tasks.
        self._tasks: set[Any] = set()

    @property
    def namespaces(self) -> dict[str, str]:
        """The socket id in each connected namespace."""
        namespaces: dict[str, str] = self._client.namespaces
        return namespaces

    @property
    def is_connected(self) -> bool:
        return bool(self._client.connected)

    @property
    def is_open(self) -> bool:
        return bool(self._eio.state == "connected")

    @property
    def is_closing(self) -> bool:
        return bool(self._eio.state == "disconnecting")

    @property
    def session_url(self) -> str:
        return str(self._eio.base_url)

    @property
    def timeout(self) -> float | None:
        timeout: float | None = self._eio.request_timeout
        return timeout

    def install(
        self, hooks: ClientHooks, request: Callable[..., Task[Any]], token: Callable[[], str]
    ) -> None:
        self._hook_client(hooks)
        self._hook_session(hooks)
        eio = self._eio
        receive_packet = eio._receive_packet

        async def read(loop: Function) -> None:
            with contextlib.suppress(ClientSuperseded):
                await call(loop)

        eio._get_url_timestamp = token
        eio._send_request = self._adapt(functools.partial(request, eio._send_request))
        eio._receive_packet = self._adapt(lambda packet: hooks.on_packet(packet, receive_packet))
        eio._read_loop_polling = self._adapt(functools.partial(read, eio._read_loop_polling))
        eio._read_loop_websocket = self._adapt(functools.partial(read, eio._read_loop_websocket))

    def accept_large_messages(self) -> None:
        """aiohttp ends the connection at a message above 4 MiB, and each replay would repeat it."""
        if self.is_async:
            options = self._eio.websocket_extra_options
            self._eio.websocket_extra_options = {"max_msg_size": 0, **options}

    def set_default_wait(self, seconds: float) -> None:
        """Reconnections call `connect` too, and always with its default `wait_timeout`."""
        connect = self._client.connect
        signature = inspect.signature(connect)

        async def patient(*args: Any, **kwargs: Any) -> Any:
            is_given = "wait_timeout" in signature.bind(*args, **kwargs).arguments
            default = {} if is_given else {"wait_timeout": seconds}
            return await call(connect, *args, **kwargs, **default)

        if "wait_timeout" in signature.parameters:
            self._client.connect = self._adapt(patient)

    def spawn(self, function: Callable[[], Task[object]]) -> Any:
        task = self._eio.start_background_task(self._adapt(function))
        if self.is_async:
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return task

    async def join(self, task: Any, seconds: float) -> None:
        """Waits for a result of `spawn`, which runs on after the timeout."""
        if self.is_async:
            await asyncio.wait([task], timeout=seconds)
        else:
            task.join(seconds)

    async def sleep(self, seconds: float) -> None:
        await call(self._eio.sleep, seconds)

    async def trigger(self, namespace: str, event: list[Any]) -> object:
        """Calls the application's handler."""
        return await call(self._trigger_event, event[0], namespace, *event[1:])

    async def send(self, kind: int, namespace: str, data: object, ack: int | None = None) -> None:
        await call(self._client._send_packet, self.packet_class(kind, data, namespace, ack))

    async def receive(self, packet: object) -> None:
        await call(self._eio._receive_packet, packet)

    async def handle_disconnect(self, namespace: str) -> None:
        await call(self._client._handle_disconnect, namespace)

    async def handle_refusal(self, namespace: str, data: object) -> None:
        await call(self._client._handle_error, namespace, data)

    def add_namespace(self, namespace: str, data: object) -> str:
        """Applies the server's CONNECT packet, and returns the socket id."""
        sid: str = (data if isinstance(data, dict) else {}).get("sid", self._client.sid)
        self.namespaces[namespace] = sid
        return sid

    def take_callback(self, namespace: str, ack: int | None) -> Function | None:
        # The entry 0 is the counter of ids.
        return self._client.callbacks.get(namespace, {}).pop(ack, None) if ack else None

    def expects_reply(self) -> bool:
        """Whether an emit waits for its acknowledgement, or `connect` for a namespace."""
        tables = list(self._client.callbacks.values())
        return any(len(table) > 1 for table in tables) or self.is_waiting_for_namespaces()

    def is_waiting_for_namespaces(self) -> bool:
        wanted = set(self._client.connection_namespaces)
        return not self.is_connected and set(self.namespaces) != wanted

    def is_settled(self) -> bool:
        """Whether `connect` has returned, and the reconnection that called it has ended."""
        return self.is_connected and not self._client._reconnect_task

    def wake_connect(self) -> None:
        self._client._connect_event.set()

    def fail_connect(self) -> None:
        """Spares `connect` its timeout. Older versions have no list of failures."""
        failed = getattr(self._client, "failed_namespaces", [])
        wanted = self._client.connection_namespaces
        failed[:] = [namespace for namespace in wanted if namespace not in self.namespaces]
        self.wake_connect()

    async def close_websocket(self) -> None:
        if self._eio.transport() == "websocket":
            await call(self._eio.ws.close)

    async def text_of(self, response: Any) -> str | None:
        """The body of a response to `_send_request`, or `None` after any failure."""
        if response is None or isinstance(response, str):
            return None
        try:
            status = response.status if self.is_async else response.status_code
            body: bytes = await response.read() if self.is_async else response.content
            return body.decode() if 200 <= status < 300 else None
        except Exception:
            # aiohttp has several errors for a body that breaks off.
            return None

    def empty_response(self) -> object:
        return _EmptyResponse()

    def _adapt(self, function: Callable[..., Task[Any]]) -> Function:
        return function if self.is_async else lambda *args, **kwargs: run(function(*args, **kwargs))

    def _hook_client(self, hooks: ClientHooks) -> None:
        client = self._client
        send_packet = client._send_packet
        wait = client.wait
        events = (socketio.packet.EVENT, socketio.packet.BINARY_EVENT)

        def send(packet: Any) -> Any:
            if packet.packet_type == socketio.packet.CONNECT:
                packet.data = hooks.on_auth(packet.namespace or "/", packet.data)
            elif packet.packet_type in events and packet.id is not None:
                hooks.on_emit(packet.namespace or "/", packet.id)
            return send_packet(packet)

        async def trigger(event: str, *args: Any, **kwargs: Any) -> Any:
            proceed = functools.partial(self._trigger_event, event, *args, **kwargs)
            is_disconnect = event in ("disconnect", "__disconnect_final")
            return await (hooks.on_disconnect_event(proceed) if is_disconnect else call(proceed))

        async def wait_for_handlers() -> None:
            await call(wait)
            await hooks.on_waited()

        client._send_packet = send
        client._trigger_event = self._adapt(trigger)
        client.wait = self._adapt(wait_for_handlers)

    def _hook_session(self, hooks: ClientHooks) -> None:
        client, eio = self._client, self._eio
        # Newer versions of Engine.IO pass a reason that older versions of Socket.IO do not take.
        reasons = len(inspect.signature(client._handle_eio_disconnect).parameters)

        async def opened() -> None:
            # After a reconnection that has given up, the client would never start another one.
            task = client._reconnect_task
            if task and (task.done() if self.is_async else not task.is_alive()):
                client._reconnect_task = None
            hooks.on_opened()
            await call(client._handle_eio_connect)

        async def closed(*reason: str) -> None:
            async def proceed(is_final: bool) -> None:
                if is_final and self.is_open:
                    # In any other state than "connected", the client does not reconnect.
                    eio.state = "disconnecting"
                    given = [client.reason.SERVER_DISCONNECT] if reasons else []
                else:
                    given = list(reason[:reasons])
                await call(client._handle_eio_disconnect, *given)

            await hooks.on_closed(proceed)

        eio.on("connect", self._adapt(opened))
        eio.on("disconnect", self._adapt(closed))


class _EmptyResponse:
    """A response without packets, of both requests and aiohttp."""

    status = status_code = 200
    content = b""

    async def read(self) -> bytes:
        return self.content
