"""A job, which emits 0 to 9 as its argument's event in the cluster `chat`."""

import asyncio
import sys
from pathlib import Path

import roomcast

event = sys.argv[1]
manager = roomcast.AsyncManager(write_only=True, cluster="chat", keep_missed=True, auto_flush=False)


async def first_job():
    for number in range(5):
        await manager.emit(event, number, to="lobby")
    await manager.flush(timeout=60)
    print("flushed with", Path(roomcast.__file__).resolve().parent)
    clients = await manager.clients("lobby", timeout=60)
    assert await manager.count("lobby", timeout=60) == len(clients) > 0
    answers = await manager.call_servers("divide", [1, 2], timeout=60)
    assert all(answers[client.server] == 0.5 for client in clients), answers
    await manager.emit_to_servers("note", event)


async def second_job():
    """It has another event loop, and leaves the flush to the exit."""
    for number in range(5, 10):
        await manager.emit(event, number, to=["lobby", "attic"])


asyncio.run(first_job())
asyncio.run(second_job())
