import asyncio
import os

from aiohttp import web

from . import chat


async def handle(request):
    return web.Response(text=await route(**request.match_info))


async def echo(request):
    print("the upload has begun", flush=True)
    return web.Response(body=await request.read())


async def foreign(request: web.Request) -> web.WebSocketResponse:
    connection = web.WebSocketResponse()
    await connection.prepare(request)
    await connection.receive()
    return connection


async def say_goodbye(_):
    print("on_shutdown", flush=True)
    await sio.emit("goodbye", "soon")


sio, route = chat.create("aiohttp")
app = web.Application()
app.router.add_get("/app/{action}/{text}", handle)
app.router.add_post("/echo", echo)
app.router.add_get("/foreign", foreign)
sio.attach(app)
if "GOODBYE" in os.environ:
    app.on_shutdown.append(say_goodbye)


async def serve_without_signal_handlers():
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(os.environ["PORT"])).start()
    await asyncio.Event().wait()


if __name__ == "__main__" and os.environ.get("ENDING") == "unhandled":
    asyncio.run(serve_without_signal_handlers())
elif __name__ == "__main__":
    for _ in range(int(os.environ["WORKERS"]) - 1):
        if os.fork() == 0:
            break
    timeout = float(os.environ.get("SHUTDOWN_TIMEOUT", "60"))
    web.run_app(app, host="127.0.0.1", port=int(os.environ["PORT"]), reuse_port=os.environ["WORKERS"] != "1", shutdown_timeout=timeout)
