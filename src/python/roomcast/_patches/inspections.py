"""Every inspection of another library: its stack frames, closures, function names and the heap.

`frames.py` reads the frames. `_private.py` has the private members of python-socketio.
"""

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from .._errors import warn_once

#: The versions that the tests pin. A second one is for another version of Python.
TESTED = {
    "daphne": ("4.3",),
    "eventlet": ("0.41",),
    "fastapi": ("0.162", "0.172"),
    "Flask-SocketIO": ("5.7",),
    "gevent": ("26.9",),
    "granian": ("2.8", "3.0"),
    "greenlet": ("3.5",),
    "gunicorn": ("27.0",),
    "Hypercorn": ("0.18",),
    "opentelemetry-instrumentation-asgi": ("0.67b2",),
    "python-engineio": ("4.16",),
    "python-socketio": ("5.20",),
    "sanic": ("25.12",),
    "sentry-sdk": ("3.1",),
    "simple-websocket": ("1.3",),
    "starlette": ("1.7", "1.11"),
    "uvicorn": ("0.54", "0.59"),
    "websockets": ("16.1", "17.4"),
    "Werkzeug": ("3.1",),
    "wsproto": ("1.3",),
}


class Inspection(NamedTuple):
    """Depends on the names of functions and their variables, and warns if one is missing."""

    library: str
    module: str
    #: Alternatives. A method has the name of its class in front.
    functions: tuple[str, ...]
    variables: tuple[str, ...]
    #: Completes "roomcast cannot inspect it, so".
    fallback: str
    #: Replaces `functions` in another major version.
    renamed: tuple[str, ...] = ()

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Ends a block at a variable without a value, and with a warning at a missing attribute."""
        try:
            with contextlib.suppress(KeyError):
                yield
        except AttributeError:
            self.warn()

    def warn(self) -> None:
        warn_once(
            f"roomcast cannot inspect {' or '.join(self.functions)} in the installed version of "
            f"{self.module}, so {self.fallback}. Update roomcast, or install a tested version: "
            f"{self.library} {' or '.join(TESTED[self.library])}"
        )


class Search(NamedTuple):
    """Looks at arbitrary code or objects. An empty result is ordinary, and no cause to warn."""

    subject: str
    libraries: tuple[str, ...]
    fallback: str
    #: The functions, classes or modules of roomcast that use Python's introspection for it.
    readers: tuple[str, ...]


_UNRECOGNIZED = "an emit before a worker's first client may reach nobody"
_RESETS = "a shutdown may reset queued requests"
_CUTS_OFF = "a shutdown may not wait for running requests"
_TENANTS = "late managers of different tenants may form one cluster unless each has a cluster name"
_SINGLE_WRITES = "WebSockets get no batches"
_WRAPPED = f"{_SINGLE_WRITES}, and are forwarded to other workers instead of passed"

DAPHNE_RUN = Inspection("daphne", "daphne.server", ("Server.run",), (), _UNRECOGNIZED)
EVENTLET_SERVE = Inspection(
    "eventlet", "eventlet.wsgi", ("server",), ("serv", "sock"), f"{_RESETS}, and {_UNRECOGNIZED}"
)
EVENTLET_REQUEST = Inspection(
    "eventlet", "eventlet.wsgi", ("HttpProtocol.handle_one_response",), ("self",), _CUTS_OFF
)
FLASK_INIT = Inspection(
    "Flask-SocketIO",
    "flask_socketio",
    ("SocketIO.init_app",),
    ("self", "app"),
    "the manager of an application factory may need a cluster name to find other workers",
)
GEVENT_SERVE = Inspection(
    "gevent",
    "gevent.baseserver",
    ("BaseServer.serve_forever",),
    ("self",),
    f"{_RESETS}, and {_UNRECOGNIZED}",
)
GEVENT_REQUEST = Inspection(
    "gevent", "gevent.pywsgi", ("WSGIHandler.handle_one_response",), ("self",), _CUTS_OFF
)
GRANIAN_WORKER = Inspection(
    "granian",
    "granian.server.mp",
    (
        "MPServer._spawn_asgi_asyncio_worker",
        "MPServer._spawn_asgi_asyncio_lifespan_worker",
        "MPServer._spawn_wsgi_worker",
        "MPServer._spawn_wsgi_gevent_worker",
    ),
    (),
    _UNRECOGNIZED,
    # Granian 2
    renamed=(
        "MPServer._spawn_asgi_worker",
        "MPServer._spawn_asgi_lifespan_worker",
        "MPServer._spawn_wsgi_worker",
    ),
)
GUNICORN_WORKER = Inspection(
    "gunicorn",
    "gunicorn.workers.base",
    ("Worker.init_process",),
    ("self",),
    f"{_UNRECOGNIZED}, and {_TENANTS}",
)
GUNICORN_GEVENT = Inspection(
    "gunicorn",
    "gunicorn.workers.ggevent",
    ("GeventWorker.run",),
    ("servers",),
    "a reload may refuse new clients, and passed WebSockets do not count toward worker_connections",
)
HYPERCORN_WORKER = Inspection(
    "Hypercorn",
    "hypercorn.asyncio.run",
    ("asyncio_worker", "uvloop_worker"),
    ("sockets", "shutdown_event"),
    "a shutdown may drop all clients at once and abort requests",
)
HYPERCORN_SERVE = Inspection(
    "Hypercorn",
    "hypercorn.asyncio.run",
    ("worker_serve",),
    ("config", "context", "servers", "sockets", "ssl_context", "_server_callback"),
    "a shutdown may drop all clients at once and reset queued requests",
)
HYPERCORN_APP = Inspection(
    "Hypercorn", "hypercorn.asyncio.run", ("worker_serve",), ("app",), _TENANTS
)
SANIC_SERVE = Inspection(
    "sanic",
    "sanic.server.runners",
    ("_serve_http_1",),
    ("connections", "http_server", "register_sys_signals", "server", "sock", "ssl"),
    f"{_RESETS}, and {_UNRECOGNIZED}",
)
SANIC_CONNECTION = Inspection(
    "sanic",
    "sanic.server.protocols.http_protocol",
    ("HttpProtocol.connection_task",),
    ("self",),
    _CUTS_OFF,
)
UVICORN_RUN = Inspection(
    "uvicorn", "uvicorn.server", ("Server.run",), ("self", "sockets"), _UNRECOGNIZED
)
UVICORN_APP = Inspection("uvicorn", "uvicorn.server", ("Server.serve",), ("self",), _TENANTS)
UVICORN_WORKER = Inspection(
    "uvicorn",
    "uvicorn.supervisors.multiprocess",
    ("Process.target",),
    ("self", "sockets"),
    "the supervisor's port stays open during a shutdown",
)
WERKZEUG_RUN = Inspection(
    "Werkzeug",
    "werkzeug.serving",
    ("run_simple",),
    ("use_reloader",),
    "the parent process of the debug mode may emit too",
)
WERKZEUG_RELOADER = Inspection(
    "Werkzeug", "werkzeug._reloader", ("run_with_reloader",), (), WERKZEUG_RUN.fallback
)
WERKZEUG_SERVE = Inspection(
    "Werkzeug",
    "werkzeug.serving",
    ("BaseWSGIServer.serve_forever",),
    ("self",),
    f"{_CUTS_OFF}, and {_UNRECOGNIZED}",
)
WERKZEUG_REQUEST = Inspection(
    "Werkzeug", "werkzeug.serving", ("WSGIRequestHandler.run_wsgi",), ("self",), _CUTS_OFF
)

# These are closures.
ADMIN_UI = Inspection("python-socketio", "socketio.admin", ("_send",), ("self",), _SINGLE_WRITES)
ASYNC_ADMIN_UI = ADMIN_UI._replace(module="socketio.async_admin")
OPENTELEMETRY = Inspection(
    "opentelemetry-instrumentation-asgi",
    "opentelemetry.instrumentation.asgi",
    ("otel_send", "otel_receive"),
    ("self", "send", "receive"),
    _WRAPPED,
)
SENTRY_STATUS = Inspection(
    "sentry-sdk", "sentry_sdk.integrations.asgi", ("_sentry_wrapped_send",), ("send",), _WRAPPED
)
SENTRY_TIMING = Inspection(
    "sentry-sdk",
    "sentry_sdk.integrations.starlette",
    ("_sentry_send", "_sentry_receive"),
    ("send", "receive"),
    _WRAPPED,
)
STARLETTE = Inspection(
    "starlette", "starlette._exception_handler", ("sender",), ("send",), _WRAPPED
)

SEARCHES = (
    Search(
        "the stacks of threads, greenlets and tasks, for the functions above and Hypercorn's tasks",
        ("greenlet", "Hypercorn"),
        "that web server or request is not running here",
        (
            "_patches.frames",
            "_web.base.Scene",
            "_web.base.current_frames",
            "_web.base._awaited_frames",
            "_web.hypercorn.Hypercorn",
            "_web.hypercorn._task_frames",
            "_web.hypercorn._is_hypercorns",
            "_web.werkzeug.Werkzeug",
        ),
    ),
    Search(
        "the stack, for a call with the parameters of WSGI or ASGI",
        ("greenlet",),
        "the caller is not in a request",
        ("_web.generic.is_in_request", "_web.generic.is_request", "_forwarding.receipts"),
    ),
    Search(
        "the stacks and the heap, for the creator and the holders of an application",
        ("greenlet",),
        "a late manager stays alone, with the warning that it needs a cluster name",
        ("_applications", "_holders", "_requests", "_managers._Base"),
    ),
    Search(
        "the heap, for the Socket.IO server behind a web server on another thread",
        ("uvicorn", "Werkzeug"),
        "that web server counts as another application's",
        ("_web.base.referents", "_web.base._held_by"),
    ),
    Search(
        "the heap, for greenlets with a request",
        ("greenlet",),
        "a shutdown has no request to wait for",
        ("_web.wsgi_requests",),
    ),
    Search(
        "the heap, for the Engine.IO server of an application under test",
        ("python-engineio",),
        "the kind of callable selects the web server",
        ("testing._serve._async_mode",),
    ),
    Search(
        "the code and the closure of a job's seed function, for an emitter with the same one",
        (),
        "the job gets its own emitter",
        ("_seeds.identity",),
    ),
    Search(
        "the handler of SIGTERM, for the web server that owns it",
        ("gunicorn", "uvicorn"),
        "the stack identifies the web server, and roomcast holds the signal back",
        ("_web.base.sigterm_owner",),
    ),
    Search(
        "the closures of ASGI middleware, for the web server's connection",
        ("granian", "starlette", "uvicorn"),
        "an evicted WebSocket's task is cancelled, and an unread poll is not aborted",
        ("_web.asgi.owner_of", "_web.asgi._held_by"),
    ),
    Search(
        "the modules that define `send`, `receive` and `poll`, for wrappers that read messages",
        ("fastapi", "python-engineio", "simple-websocket", "uvicorn", "websockets", "wsproto"),
        f"{_WRAPPED}; a busy room reports the wrapper as a slow path",
        (
            "_private.is_defined_in",
            "_private.module_of",
            "_private.captured",
            "_private.behind_admin_ui",
            "_private.EngineSocket",
            "_sessions.connection.Connection",
            "_web.asgi.behind_known_wrappers",
            "_web.asgi._known_wrapper",
            "_web.move_uvicorn",
            "_web.wires",
        ),
    ),
    Search(
        "the connect handlers, for the Admin UI",
        ("python-socketio",),
        "the Admin UI of a forked worker keeps its parent's name",
        ("_private.Internals",),
    ),
)
