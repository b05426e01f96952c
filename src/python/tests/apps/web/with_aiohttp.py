import os

from aiohttp import web

from . import chat


async def handle(request):
    return web.Response(text=await route(**request.match_info))


sio, route = chat.create("aiohttp")
app = web.Application()
app.router.add_get("/app/{action}/{text}", handle)
sio.attach(app)

if __name__ == "__main__":
    for _ in range(int(os.environ["WORKERS"]) - 1):
        if os.fork() == 0:
            break
    web.run_app(app, host="127.0.0.1", port=int(os.environ["PORT"]), reuse_port=True)
