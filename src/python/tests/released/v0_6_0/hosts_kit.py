"""Tests for 0.6.0 with hosts in `roomcast.testing`. This file is never edited."""

import asyncio
from pathlib import Path

SERVERS = Path(__file__).parents[1] / "v0_4_0"


def test_a_host_is_replaced_with_the_blocking_kit(roomcast_cluster):
    cluster = roomcast_cluster(2, "chat_flask:app", cwd=SERVERS, timeout=60, hosts=["a", "b"])
    ann = cluster.client(0, auth={"user": "Ann"})
    assert cluster.add("c") == 2
    bob = cluster.client(2, auth={"user": "Bob"})
    cluster.power_off("a")
    assert ann.emit_with_ack("about")["members"][0]["id"] != "s0"
    ann.emit("say", "after the failure")
    assert bob.next("said") == "after the failure"
    cluster.restart(0)
    cluster.converged()


def test_a_host_is_replaced_with_the_asynchronous_kit(roomcast_async_cluster):
    async def play():
        async with await roomcast_async_cluster(2, "chat_asgi:app", cwd=SERVERS, timeout=60, hosts=("a", "b")) as cluster:
            ann = await cluster.client(0, auth={"user": "Ann"})
            assert await cluster.add("c") == 2
            bob = await cluster.client(2, auth={"user": "Bob"})
            await cluster.power_off("a")
            assert (await ann.emit_with_ack("about"))["members"][0]["id"] != "s0"
            await ann.emit("say", "after the failure")
            assert await bob.next("said") == "after the failure"
            await cluster.restart(0)
            await cluster.converged()

    asyncio.run(play())
