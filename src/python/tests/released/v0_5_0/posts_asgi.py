"""The chat server with asyncio, and what 0.5.0 added. This file is never edited: everything it uses is promised to users."""

from decimal import Decimal

import roomcast
from chat_asgi import app, manager, sio

__all__ = ["app"]


@sio.event
async def post(sid, text, timeout):
    await sio.emit("said", text, to="lobby")
    try:
        await manager.flush(timeout=timeout)
    except roomcast.LostError as error:
        return {"missing": error.missing}
    return "stored"


@sio.event
async def rejoin_several(sid, rooms):
    return bool(await manager.rejoin(sid, tuple(rooms)))


@sio.event
async def say_to_numbers(sid, number):
    await sio.emit("said", "decimal", to=Decimal(number))
    await sio.emit("said", "range", to=range(number, number + 2))
