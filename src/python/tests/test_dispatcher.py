"""The order of callbacks and server events that are read together."""

import asyncio
import socket
import threading
from types import SimpleNamespace

from roomcast._events import Dispatcher, Handlers
from roomcast._runtime import Asyncio


def test_a_server_event_does_not_overtake_a_callback_in_the_task_of_an_earlier_event():
    order = []

    async def callback():
        order.append("callback")

    async def read(wake):
        runtime = Asyncio(wake, lambda: None, lambda: None)
        runtime.enter()
        native = SimpleNamespace(begin_event=lambda _: None, answer_event=lambda *_: None)
        node = SimpleNamespace(runtime=runtime, native=native, lock=threading.RLock(), handlers={})
        handler = SimpleNamespace(function=lambda _, name: order.append(name))
        Dispatcher(node, Handlers(server=[handler]))
        header = {"event": 1, "handler": 0, "server": "b"}
        node.handlers["serverEvent"](header, b'"earlier"')
        runtime.spawn_in_order(callback())
        node.handlers["serverEvent"](header, b'"later"')
        while len(order) < 3:
            await asyncio.sleep(0)

    wake, engine = socket.socketpair()
    with wake, engine:
        asyncio.run(read(wake))
    assert order == ["earlier", "callback", "later"]
