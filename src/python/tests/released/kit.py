"""Tests with `roomcast.testing` and its pytest plugin. They also check the two chat servers."""

import asyncio
import time
import urllib.request
from pathlib import Path

import pytest
import roomcast
from roomcast.testing import AsyncClient, AsyncCluster, Client, Cluster, ClusterError

HERE = Path(__file__).parent
COMMANDS = {
    "asyncio": "uvicorn chat_asgi:app --port $PORT",
    "threads": ["gunicorn", "chat_flask:app", "--bind", "$HTTP", "--threads", "100", "--timeout", "120"],
}


@pytest.mark.parametrize("kind", COMMANDS)
def test_the_features_work_across_servers(roomcast_cluster, kind):
    cluster = roomcast_cluster(2, COMMANDS[kind], cwd=HERE, env={"UNUSED": "1"}, socketio_path="socket.io", timeout=60)
    ann = cluster.client(0, auth={"user": "Ann"})
    assert isinstance(cluster, Cluster) and isinstance(ann, Client)
    ann.emit_with_ack("watch")
    bob = cluster.client(1, namespace="/", auth={"user": "Bob"}, prepare=lambda socket: socket.on("question", str.upper))
    bob_sid = bob.socket.get_sid()

    cluster.eventually(lambda: ann.emit_with_ack("watched") == [{"Ann": [ann.socket.get_sid()], "Bob": [bob_sid]}, 2, []], "presence")
    assert [bob_sid, "s1", {"user": "Bob"}, True] in ann.emit_with_ack("clients", "lobby")
    ann.emit("say", b"\x00\xff")
    assert (ann.next("said"), bob.next("said"), bob.count("said")) == (b"\x00\xff", b"\x00\xff", 0)
    assert ann.emit_with_ack("ask", (bob_sid, "yes")) == "YES"
    assert bob.emit_with_ack("rejoin", (["attic", 7], time.time())) == [True, None]
    ann.emit("say", ("seven", 7))
    assert bob.next("said") == "seven"

    for event, data, count in [("leave", (bob_sid, "attic"), 0), ("enter", (bob_sid, "attic"), 1), ("close", "attic", 0)]:
        ann.emit_with_ack(event, data)
        cluster.eventually(lambda count=count: ann.emit_with_ack("count", "attic") == count, event)

    ann.emit_with_ack("tell_servers", "hello")
    cluster.eventually(lambda: bob.emit_with_ack("about")["notes"] == [["s0", "hello"]])
    assert ann.emit_with_ack("ask_servers", [1, 2]) == {"s1": 0.5}
    assert ann.emit_with_ack("ask_servers", [1, 0]) == {"missing": ["s1"], "partial": {}}

    ann.emit("kick", bob_sid)
    cluster.eventually(lambda: ["left", "Bob", []] in (about := ann.emit_with_ack("about"))["changes"] and about["counts"][-1] == 1)
    about = ann.emit_with_ack("about")
    assert [(member["id"], member["state"]) for member in about["members"]] == [("s0", "live"), ("s1", "live")]
    assert ["s1", about["members"][1]["address"]] in about["joined"]
    assert about["changes"][0] == ["came", "Bob", [bob_sid]]
    ann.emit_with_ack("unwatch")

    for name, text in [("client.mjs", roomcast.client.MODULE), ("client.global.js", roomcast.client.SCRIPT)]:
        with urllib.request.urlopen(f"{cluster.url(0)}/socket.io/roomcast/{name}", timeout=60) as response:
            assert response.read().decode() == text


@pytest.mark.parametrize("app", ["chat_asgi:app", "chat_flask:app"])
def test_posts_are_flushed_and_rooms_take_more_types(roomcast_cluster, app):
    cluster = roomcast_cluster(2, app, cwd=HERE, timeout=60)
    ann = cluster.client(0, auth={"user": "Ann"})
    bob = cluster.client(1, auth={"user": "Bob"})

    assert bob.emit_with_ack("rejoin_several", ["attic", 7]) is True
    cluster.eventually(lambda: [ann.emit_with_ack("count", room) for room in ["attic", 7]] == [1, 1], "both rooms")
    ann.emit_with_ack("say_to_numbers", 7)
    assert [bob.next("said"), bob.next("said")] == ["decimal", "range"]

    assert ann.emit_with_ack("post", ("first", 60)) == "stored"
    assert bob.next("said") == "first"
    cluster.partition([0], [1])
    assert ann.emit_with_ack("post", ("second", 0.2)) == {"missing": ["s1"]}


def test_faults_with_the_blocking_kit():
    with Cluster.start(2, "chat_flask:app", cwd=HERE, timeout=60) as cluster:
        ann = cluster.client(0, auth={"user": "Ann"})
        bob = cluster.client(1, auth={"user": "Bob"})
        cluster.eventually(lambda: ann.emit_with_ack("count", "lobby") == 2)
        cluster.partition([0], [1])
        ann.emit("say", "during the split")
        assert ann.next("said") == "during the split"
        cluster.sleep(0.1)
        assert bob.count("said") == 0
        cluster.isolate(1)
        cluster.heal()
        cluster.delay([0], [1], 0.01)
        cluster.disturb(0, 1, cut=False, loss=0.01, delay=0.01)
        cluster.freeze(1)
        cluster.thaw(1)
        assert bob.next("said") == "during the split"
        cluster.heal()
        cluster.kill(1)
        cluster.restart(1)
        cluster.converged()
        cluster.shut_down(0)
        assert ann.emit_with_ack("about")["members"][0]["id"] == "s1"
        assert "s1" in cluster.trace()
        cluster.close()
        with pytest.raises(ClusterError):
            cluster.heal()


def test_faults_with_the_asynchronous_kit(roomcast_async_cluster):
    async def play():
        async with await roomcast_async_cluster(2, "chat_asgi:app", cwd=HERE, timeout=60) as cluster:
            ann = await cluster.client(0, auth={"user": "Ann"})
            bob = await cluster.client(1, auth={"user": "Bob"}, transports=["polling"])
            assert isinstance(cluster, AsyncCluster) and isinstance(ann, AsyncClient) and ann.socket.connected

            async def has_both():
                return await ann.emit_with_ack("count", "lobby") == 2

            await cluster.eventually(has_both, what="both are in the lobby")
            await cluster.partition([0], [1])
            await ann.emit("say", "during the split")
            assert await ann.next("said") == "during the split"
            await cluster.sleep(0.1)
            assert bob.count("said") == 0
            await cluster.isolate(1)
            await cluster.heal()
            await cluster.delay([0], [1], 0.01)
            await cluster.disturb(0, 1, loss=0.01)
            await cluster.freeze(1)
            await cluster.thaw(1)
            assert await bob.next("said") == "during the split"
            await cluster.heal()
            await cluster.kill(1)
            await cluster.restart(1)
            await cluster.converged()
            await cluster.shut_down(0)
            assert (await ann.emit_with_ack("about"))["members"][0]["id"] == "s1"
            assert cluster.url(1) in cluster.trace()
            await cluster.close()

    asyncio.run(play())


def test_a_host_is_replaced_with_the_blocking_kit(roomcast_cluster):
    cluster = roomcast_cluster(2, "chat_flask:app", cwd=HERE, timeout=60, hosts=["a", "b"])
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
        async with await roomcast_async_cluster(2, "chat_asgi:app", cwd=HERE, timeout=60, hosts=("a", "b")) as cluster:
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
