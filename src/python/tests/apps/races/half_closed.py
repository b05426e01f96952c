"""Engine.IO's driver returns its response after Sanic has half closed the connection, and before Sanic closes it."""

import asyncio
import os

import engineio
from sanic import Sanic
from sanic.server.websockets.impl import WebsocketImplProtocol

eio = engineio.AsyncServer(async_mode="sanic")
app = Sanic("half_closed")
eio.attach(app)
handlers = []
half_closed = asyncio.Event()
wait_for_connection_lost = WebsocketImplProtocol.wait_for_connection_lost


async def wait_after_the_handler(self, timeout=None):
    """Sanic calls this between `write_eof` and `close`."""
    half_closed.set()
    await asyncio.wait(handlers)
    return await wait_for_connection_lost(self, timeout)


@app.on_request
async def remember_the_handler(request):
    handlers.append(asyncio.current_task())


@eio.on("disconnect")
async def delay_the_response(sid, reason):
    await half_closed.wait()


if __name__ == "__main__":
    WebsocketImplProtocol.wait_for_connection_lost = wait_after_the_handler
    app.run("127.0.0.1", int(os.environ["PORT"]), single_process=True, motd=False)
