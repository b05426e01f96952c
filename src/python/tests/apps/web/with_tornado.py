"""Each worker opens a port of its own before the shared one."""

import asyncio
import os
import signal

import socketio
from tornado import process, web, websocket

from . import chat

sio, route = chat.create("tornado")


class Handler(web.RequestHandler):
    async def get(self, action, text):
        self.write(await route(action, text))


async def main():
    app = web.Application([("/socket.io/", socketio.get_tornado_handler(sio)), ("/app/(.*)/(.*)", Handler)])
    app.add_handlers(".*", [("/foreign", websocket.WebSocketHandler)])
    app.listen(0, "127.0.0.1")
    server = app.listen(int(os.environ["PORT"]), "127.0.0.1", reuse_port=os.environ["WORKERS"] != "1")
    ending = asyncio.Event()
    if os.environ.get("ENDING") == "handler":
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, ending.set)

    async def end(*_):
        server.stop()
        await asyncio.wait_for(server.close_all_connections(), 300)
        ending.set()

    if event := os.environ.get("END_AT"):
        sio.on(event, end)
    await ending.wait()
    server.stop()
    await server.close_all_connections()


if int(os.environ["WORKERS"]) > 1:
    process.fork_processes(int(os.environ["WORKERS"]))
asyncio.run(main())
