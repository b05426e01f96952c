"""A web server on the application's own event loop. Hypercorn is imported after the manager has been created."""

import asyncio
import os
import sys

PORT = int(os.environ["PORT"])


async def hypercorn():
    from .plain_asgi import app

    # isort: split
    from hypercorn.asyncio import serve
    from hypercorn.config import Config

    await serve(app, Config.from_mapping(bind=f"127.0.0.1:{PORT}"))


async def sanic():
    from .with_sanic import app

    server = await app.create_server("127.0.0.1", PORT, asyncio_server_kwargs={"start_serving": False})
    await server.startup()
    await server.serve_forever()


asyncio.run(globals()[sys.argv[1]]())
