"""A server of `just bench soak` under uvicorn, as `cluster-tests/js/soak/cluster.mjs` describes it."""

import ctypes
import gc
import json
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import roomcast
import socketio
from web_servers import run_uvicorn

manager = roomcast.AsyncManager(keep_missed=True)
sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)


@sio.event
async def connect(sid: str, _environ: object, auth: dict[str, Any]) -> None:
    await manager.rejoin(sid, auth["room"])


@sio.event
async def say(_sid: str, room: str, text: str) -> None:
    await sio.emit("said", text, to=room)


async def serve_memory(_scope: object, _receive: object, send: Callable[[dict[str, Any]], Awaitable[None]]) -> None:
    gc.collect()
    figures = {"live Python blocks (thousands)": sys.getallocatedblocks() / 1000, "live malloc bytes (MiB)": malloc_bytes() / (1 << 20)}
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": json.dumps(figures).encode()})


class MallocInfo(ctypes.Structure):
    """The result of glibc's `mallinfo2`."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")
    )


def malloc_bytes() -> int:
    """The bytes in use by the engine, and by Python's objects of more than 512 bytes."""
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = MallocInfo
    info = mallinfo2()
    return int(info.uordblks + info.hblkhd)


# With a startup handler, python-socketio answers the lifespan events instead of passing them on.
run_uvicorn(socketio.ASGIApp(sio, serve_memory, on_startup=lambda: None))
