"""A client with asyncio, which moves from the chat server in its first argument to the second."""

import asyncio
import os
import sys
from pathlib import Path

import roomcast
import socketio
from roomcast.client import keep_up, list_presence


async def main(first, second):
    user = os.urandom(4).hex()
    said, verdicts, lists = asyncio.Queue(), asyncio.Queue(), asyncio.Queue()
    reader = keep_up(socketio.AsyncClient())
    reader.on("said", said.put)

    @reader.event
    async def rejoined(room, ticket, is_complete, reason):
        if room == "lobby":
            await verdicts.put((type(ticket), is_complete, reason))

    async def show(people, room):
        await lists.put((room, people.get(user)))

    async def until(events, expected):
        while await events.get() != expected:
            pass

    end_list = list_presence(reader, "people", show)
    await reader.connect(first, auth={"user": user}, transports=["websocket"], wait_timeout=60)
    assert await verdicts.get() == (str, True, None)
    await until(lists, ("lobby", 1))

    async with keep_up(socketio.AsyncSimpleClient()) as writer:
        await writer.connect(first, auth={"user": user}, transports=["websocket"], wait_timeout=60)
        await until(lists, ("lobby", 2))
        end_list()
        await reader.disconnect()
        await writer.call("say", f"missed by {user}")
        await reader.connect(second, auth={"user": user}, transports=["websocket"], wait_timeout=60)
        assert await verdicts.get() == (str, True, None)
        await writer.call("say", f"last for {user}")
        assert [await said.get(), await said.get()] == [f"missed by {user}", f"last for {user}"]
    await reader.shutdown()


asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 60))
print("kept up with", Path(roomcast.__file__).resolve().parent)
