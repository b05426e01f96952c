"""For `uvicorn --factory`, so no module holds the dispatcher. It builds a tenant for each X-Layout and X-Tenant at its first use.

A global holds the newest server of each layout, and each layout has a factory on a line of its own.
"""

import asyncio
import functools
import logging
import os

import roomcast
import socketio
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import JSONResponse

logging.basicConfig(level=logging.INFO)


def build(layout):
    source = "lambda: AsyncServer(async_mode='asgi', client_manager=AsyncManager())"
    names = {**vars(socketio), "__name__": __name__, "AsyncManager": roomcast.AsyncManager}
    server = globals()[f"newest_{layout}"] = eval(compile(source, layout, "eval"), names)()
    server.on("members", lambda _: len(server.manager.members()))
    return socketio.ASGIApp(server)


def in_a_task(app):
    return BaseHTTPMiddleware(app, dispatch=lambda request, call_next: call_next(request))


def lazily(layout):
    site = None

    async def app(scope, receive, send):
        nonlocal site
        site = site or build(layout)
        await site(scope, receive, send)

    return app


async def create_site(layout):
    if layout == "inner":
        return in_a_task(lazily(layout))
    site = await asyncio.to_thread(build, layout) if layout == "thread" else build(layout)
    if layout == "started":
        await site.engineio_server.manager.start()
        # Long enough for several reviews.
        await asyncio.sleep(0.3)
    return in_a_task(site)


async def dispatch(sites, scope, receive, send):
    if scope["path"].startswith("/app/"):
        await JSONResponse({"pid": os.getpid()})(scope, receive, send)
        return
    headers = dict(scope["headers"])
    key = headers[b"x-layout"].decode(), headers[b"x-tenant"]
    if key not in sites:
        sites[key] = await create_site(key[0])
    await sites[key](scope, receive, send)


def create():
    return functools.partial(dispatch, {})
