"""Moves the connection of a WebSocket upgrade between workers that share a port.

`bridge/workers/passing` sends the descriptor, and `_web/movable.py` has the web servers' part.

Only uvicorn and gunicorn pass connections. They forward the upgrade instead with TLS or
gevent-websocket, if the handshake came to another address, or if ASGI middleware could read the
messages. Middleware runs only in the accepting worker, and returns right after the pass. The
connection then counts toward the owner's limit of connections.
"""

import _socket
import functools
import json
from collections.abc import Callable
from typing import Any, TypedDict

from .. import _messages, _native
from .._node import Node
from .._private import Environ, Internals
from .._runtime import Task
from .._sessions.sessions import Sessions
from .._web import move_gunicorn, move_uvicorn
from .._web.movable import Adopt, Details


class _Request(TypedDict):
    """Workers of other versions read this too."""

    session: str
    port: str
    # The entries that are text, as the sender's middleware has left them.
    environ: dict[str, str]
    details: Details


class Passing:
    def __init__(
        self,
        node: Node,
        internals: Internals,
        sessions: Sessions,
        serve: Callable[[Environ, Any], Task[Any]],
    ) -> None:
        # By port. The engine limits their number.
        self._adopters: dict[str, Adopt] = {}
        self._web_server = move_uvicorn if internals.is_async else move_gunicorn
        self._node = node
        self._internals = internals
        self._sessions = sessions
        self._serve = serve
        node.handlers["passed"] = self._on_passed

    def expect(self, handshake: Environ) -> None:
        """Lets the other workers of this request's port pass WebSockets to this one."""
        if self._native is None:
            return
        arrival = self._web_server.arrival(handshake, self._internals.eio.async_mode)
        if arrival and self._native.expect(arrival.port):
            self._adopters[arrival.port] = arrival.adopt

    async def send(self, session: str, environ: Environ) -> bool:
        """Returns false if the request has to take the trunk, with its connection untouched."""
        is_upgrade = environ.get("HTTP_UPGRADE", "").lower() == "websocket"
        if not (is_upgrade and environ["REQUEST_METHOD"] == "GET" and (native := self._native)):
            return False

        def send(port: str, descriptor: int, details: Details) -> bool:
            texts = {name: value for name, value in environ.items() if isinstance(value, str)}
            request = _Request(session=session, port=port, environ=texts, details=details)
            text = json.dumps(request, skipkeys=True, default=str)
            return native.send(session, port, descriptor, text.encode())

        return bool(await self._web_server.depart(environ, send))

    @functools.cached_property
    def _native(self) -> "_native.Passing | None":
        """It exists only on Linux, and after the start."""
        native = self._node.native
        return native.passing() if hasattr(native, "passing") else None

    def _on_passed(self, header: _messages.Passed, payload: bytes) -> None:
        descriptor = self._native.take(header["passed"]) if self._native else None
        if descriptor is not None:
            # Unlike a number, a socket closes if its task never runs.
            self._node.runtime.spawn(self._adopt(_socket.socket(fileno=descriptor), payload))

    async def _adopt(self, connection: _socket.socket, payload: bytes) -> None:
        request: _Request = json.loads(payload)
        session = self._sessions.by_id.get(request["session"])
        # As on the trunk, the handshake supplies the middleware's objects and the scheme.
        environ = request["environ"]
        for name, value in self._internals.handshake(request["session"]).items():
            if not isinstance(value, str) or name == "wsgi.url_scheme":
                environ[name] = value

        async def serve(environ: Environ, start_response: Any) -> Any:
            if session:
                session.enter_context()
            return await self._serve(environ, start_response)

        await self._adopters[request["port"]](connection, environ, request["details"], serve)
