"""Hypercorn. Its workers get no signal: they close their sockets when the parent sets an event."""

import _thread
import asyncio
import contextlib
import dataclasses
import functools
import os
import signal
import sys
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

from .. import _native
from .._patches import patch, patch_object
from .._patches.frames import Call, first_call
from .._patches.inspections import HYPERCORN_SERVE, HYPERCORN_WORKER
from .._private import Function
from . import supervisor
from .accept_queue import connect_all
from .base import Found, Scene, WebServer, awaited_calls, descriptors_of, sigterm_owner, workers

# How long the parent may need to set its event, if all processes get SIGTERM at once.
EVENT_SECONDS = 1

# The contexts of the servers that have closed their ports.
_closing: "weakref.WeakSet[Any]" = weakref.WeakSet()


class Hypercorn(WebServer):
    def hook(self, async_mode: str | None) -> None:
        # A server creates its context after the application's startup, and before it accepts.
        def on_init(init: Function, context: Any, *args: Any, **kwargs: Any) -> None:
            init(context, *args, **kwargs)
            # The frame in between belongs to `patch`.
            caller = sys._getframe(2)
            if serving := first_call(HYPERCORN_SERVE, [caller]):
                _hook_shutdown(context, serving)
            elif _is_hypercorns(caller):
                HYPERCORN_SERVE.warn()

        if not patch("hypercorn.asyncio.run.WorkerContext", __init__=on_init):
            return
        _close_after_responses()
        # It may have been imported after the manager was created, and be serving by now.
        for serving in awaited_calls(HYPERCORN_SERVE):
            if context := serving.get("context"):
                _hook_shutdown(context, serving)

    def find(self, scene: Scene) -> Found | None:
        if main := scene.call(HYPERCORN_WORKER):
            sockets = main.get("sockets")
            return Found(descriptors_of(lambda: sockets.secure_sockets + sockets.insecure_sockets))
        return Found() if any(_task_frames()) else None

    def skips_exit_handlers(self) -> bool:
        sigterm = sigterm_owner(__name__, "_Sigterm")
        return bool(sigterm and not sigterm.event.is_set())


class _Sigterm:
    """Lets SIGTERM end a worker only outside Hypercorn's shutdown, whose requests it would abort.

    The parent sends it when its first worker has ended, and systemd sends it to all processes.
    """

    def __init__(self, event: Any) -> None:
        self.event = event
        self._is_due = False
        self._pid = os.getpid()

    def handle(self, *_: object) -> None:
        # A forked child inherits the handler.
        if self._is_due or self._pid != os.getpid():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        # The interrupted code may hold the lock of the event, or one of `threading`. A process
        # that is exiting starts no thread.
        with contextlib.suppress(RuntimeError):
            _thread.start_new_thread(self._decide, ())

    def _decide(self) -> None:
        time.sleep(EVENT_SECONDS)
        if not self.event.is_set():
            self._is_due = True
            os.kill(os.getpid(), signal.SIGTERM)


def _hook_shutdown(context: Any, serving: Call) -> None:
    try:
        _wrap_shutdown(context, serving)
    except AttributeError:
        HYPERCORN_SERVE.warn()
    except KeyError:
        pass  # `calls` has warned of the variable


def _wrap_shutdown(context: Any, serving: Call) -> None:
    """Once `terminated` is set, Hypercorn closes each connection that is not in a request."""
    main = Scene(None).call(HYPERCORN_WORKER)
    sockets = serving["sockets"]
    listeners = sockets.secure_sockets + sockets.insecure_sockets
    is_supervised = main is not None and main["sockets"] is sockets
    event = main["shutdown_event"] if main and is_supervised else None
    config = serving["config"]
    is_inherited = any(bind.startswith("fd://") for bind in config.bind + config.insecure_bind)
    verdict = None
    if event and not is_inherited:
        supervisor.enlist(listeners)
        verdict = functools.partial(_is_parent_ending, event, listeners)
    if event and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _Sigterm(event).handle)

    async def shut_down(terminate: Function) -> None:
        try:
            with contextlib.suppress(KeyError):
                await _close_ports(context, serving, verdict)
            await workers.release_clients_of_closed_ports()
        finally:
            await terminate()

    patch_object("hypercorn.asyncio.worker_context.EventWrapper", context.terminated, set=shut_down)


def _is_parent_ending(event: Any, listeners: list[Any]) -> bool | None:
    """A reload sets the same event. The parent then joins its workers, and otherwise polls them."""
    if not event.is_set():
        return False
    parent = os.getppid()
    waits_in = Path(f"/proc/{parent}/wchan").read_text()
    if "poll" in waits_in or not supervisor.inodes(listeners) & supervisor.sockets_of(parent):
        return True
    return False if waits_in == "do_wait" else None


async def _close_ports(context: Any, serving: Call, verdict: supervisor.Verdict | None) -> None:
    """Also reads the requests that are on their way."""
    loop = asyncio.get_running_loop()
    serve = serving["_server_callback"]
    # The secure servers come first.
    secure = len(serving["sockets"].secure_sockets)
    tls = serving.get("ssl_context")

    def create_protocol() -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve)

    late = [
        loop.connect_accepted_socket(create_protocol, it, ssl=tls if number < secure else None)
        for number, server in enumerate(serving["servers"])
        for it in await supervisor.close_server(server, verdict)
    ]
    connecting = connect_all(late)
    _closing.add(context)
    await asyncio.sleep(_native.REQUEST_SECONDS)
    connecting.cancel()


def _close_after_responses() -> None:
    """A proxy sends no further request over a connection that has had this header."""

    def stream_send(send: Function, protocol: Any, event: Any) -> Any:
        if getattr(event, "status_code", 0) >= 200 and protocol.context in _closing:
            event = dataclasses.replace(event, headers=[*event.headers, (b"connection", b"close")])
        return send(protocol, event)

    patch("hypercorn.protocol.h11.H11Protocol", stream_send=stream_send)


def _task_frames() -> Iterator[FrameType]:
    """There are some if the application has called `hypercorn.asyncio.serve` on this event loop."""
    with contextlib.suppress(RuntimeError):
        for task in asyncio.all_tasks() if HYPERCORN_SERVE.module in sys.modules else ():
            frame = getattr(task.get_coro(), "cr_frame", None)
            if frame and _is_hypercorns(frame):
                yield frame


def _is_hypercorns(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("hypercorn.")
