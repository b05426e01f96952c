"""What `server.py` adds for `just bench features`. `cluster-tests/js/features/cases.mjs` describes the interface."""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import parse_qs

import roomcast
import socketio


def create_app(sio: socketio.AsyncServer, manager: roomcast.AsyncManager, number: str) -> Any:
    manager.inform_presence("people", "lobby", key="user")

    async def operate(name: str, index: int) -> int:
        return await manager.claim(f"key-{index}") if name == "claim" else len(await manager.clients("lobby"))

    @sio.event
    async def echo(_sid: str, text: str) -> str:
        return number + text

    @sio.event
    async def enter(sid: str, user: str) -> None:
        manager.set_data(sid, {"user": user})
        await sio.enter_room(sid, "lobby")

    @sio.event
    async def post(_sid: str, room: str, text: str, flushes: bool) -> None:
        await sio.emit("said", text, to=room)
        if flushes:
            await manager.flush()

    @sio.event
    async def run(_sid: str, name: str, first: int, count: int, lanes: int) -> list[float]:
        indexes = iter(range(first, first + count))
        latencies, results = [], []

        async def lane() -> None:
            for index in indexes:
                began = time.perf_counter()
                results.append(await operate(name, index))
                latencies.append(1e6 * (time.perf_counter() - began))

        await asyncio.gather(*(lane() for _ in range(lanes)))
        return [statistics.median(latencies), sum(results)]

    async def routes(scope: dict[str, Any], _receive: object, send: Callable[[dict[str, Any]], Awaitable[None]]) -> None:
        body = number.encode() + b"x" * int(parse_qs(scope["query_string"])[b"bytes"][0])
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        await send({"type": "http.response.body", "body": body})

    # With a startup handler, python-socketio answers the lifespan events instead of passing them on.
    return roomcast.sticky(socketio.ASGIApp(sio, routes, on_startup=lambda: None), sio)
