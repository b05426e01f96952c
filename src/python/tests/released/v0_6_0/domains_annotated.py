"""A program for 0.6.0 with the types that it added, for `mypy --strict`. It is never run, and never edited."""

from collections.abc import Sequence

import roomcast
from roomcast.testing import AsyncCluster, Cluster


def managers(domain: str | None, batch_writes: bool) -> tuple[roomcast.Manager, roomcast.AsyncManager]:
    return (
        roomcast.Manager(failure_domain=domain, batch_writes=batch_writes),
        roomcast.AsyncManager(failure_domain=domain, batch_writes=batch_writes),
    )


def replace_host(hosts: Sequence[str] | None) -> int:
    cluster = Cluster.start(2, "chat_flask:app", hosts=hosts)
    cluster.power_off(host="a")
    return cluster.add(host="c")


async def replace_host_with_asyncio(hosts: Sequence[str] | None) -> int:
    cluster = await AsyncCluster.start(2, "chat_asgi:app", hosts=hosts)
    await cluster.power_off(host="a")
    return await cluster.add(host="c")
