"""Clients of python-socketio with `keep_up`. A test drives the threaded and the asyncio one alike."""

import asyncio
import functools
import inspect
import logging
import threading

import roomcast
import socketio
from harness import DEADLINE_SECONDS, at_end, until
from roomcast._runtime import run

SETTINGS = {
    "reconnection_delay": 0.05,
    "reconnection_delay_max": 0.2,
    "randomization_factor": 0,
    "request_timeout": DEADLINE_SECONDS,
    "handle_sigint": False,
    "engineio_logger": logging.getLogger("client"),
}


@functools.cache
def loop():
    running = asyncio.new_event_loop()
    threading.Thread(target=running.run_forever, daemon=True).start()
    return running


async def done(result):
    return await result if inspect.iscoroutine(result) else result


def do(function, *args, **kwargs):
    """Calls a method of a client, on the event loop if it is a coroutine function."""
    result = function(*args, **kwargs)
    return asyncio.run_coroutine_threadsafe(result, loop()).result(DEADLINE_SECONDS) if inspect.iscoroutine(result) else result


class Bot:
    """Records the events of its namespaces in `events`, unless they have a handler of their own."""

    def __init__(self, kind, transport, namespaces=("/",), prepare=roomcast.keep_up, **options):
        self.is_async = kind == "asyncio"
        self.sio = (socketio.AsyncClient if self.is_async else socketio.Client)(**{**SETTINGS, **options})
        self.transports = ["polling", "websocket"] if transport == "upgrade" else [transport]
        self.namespaces = list(namespaces)
        self.events = []
        prepare(self.sio)
        for namespace in namespaces:
            record = functools.partial(self._record, namespace)
            for event in ["connect", "disconnect"]:
                self.sio.on(event, functools.partial(record, event), namespace)
            self.sio.on("*", record, namespace)
        at_end(self.close)

    def on(self, event):
        """Registers a coroutine, which suspends only with asyncio."""
        return lambda handler: self.sio.on(event, handler if self.is_async else lambda *args: run(handler(*args)))

    def connect(self, url, **options):
        do(self.sio.connect, url, transports=self.transports, namespaces=self.namespaces, wait_timeout=DEADLINE_SECONDS, **options)
        return self

    def call(self, event, *args, namespace="/"):
        return do(self.sio.call, event, args, namespace)

    def play(self, *steps):
        do(self.sio.emit, "play", list(steps))

    def disconnect(self):
        do(self.sio.disconnect)

    def received(self, event, namespace="/"):
        return [args for where, name, args in self.events.copy() if (where, name) == (namespace, event)]

    def said(self, namespace="/"):
        return [args[0] for args in self.received("said", namespace)]

    def verdicts(self, room, namespace="/"):
        return [reason for name, _, _, reason in self.received("rejoined", namespace) if name == room]

    def until(self, condition):
        return until(condition, lambda: self.events[-20:])

    def until_connects(self, count):
        self.until(lambda: len(self.received("connect")) == count and self.sio.connected)

    async def wait_for(self, condition):
        """Holds up a handler."""
        while not condition():
            await done(self.sio.sleep(0.01))

    def close(self):
        self.sio.reconnection = False
        self.sio.reconnection_attempts = 1
        self.disconnect()

    def _record(self, namespace, event, *args):
        self.events.append((namespace, event, args))
