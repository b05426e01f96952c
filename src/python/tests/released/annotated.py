"""A program with type annotations, for `mypy --strict`. It is never run."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

import roomcast
import socketio
from roomcast import IncompleteReason, MemberState, Rooms, VerdictReason
from roomcast.testing import AsyncCluster, Cluster

STATES: list[MemberState] = ["live", "suspect", "unreachable", "leaving", "dead"]
INCOMPLETE: list[IncompleteReason] = ["expired", "evicted", "lost", "unkept", "invalid"]
REASONS: list[VerdictReason] = [*INCOMPLETE, "pending"]
ROOMS: list[Rooms] = ["lobby", 7, ["lobby", 7], ("lobby", 7), {"lobby"}, range(3)]


def states(manager: roomcast.Manager) -> list[MemberState]:
    return [member.state for member in manager.members()]


def rejoin(manager: roomcast.Manager, sid: str, rooms: Rooms) -> VerdictReason | None:
    return manager.rejoin(sid, rooms).reason


async def post(manager: roomcast.AsyncManager, rooms: Rooms) -> Sequence[str]:
    await manager.emit("said", "hello", to=rooms)
    try:
        await manager.flush(timeout=0.5)
    except roomcast.LostError as error:
        return error.missing
    return []


def explain(reason: roomcast.client.IncompleteReason) -> str:
    return reason


def watch(show: Callable[[dict[str, Any], str], None]) -> Callable[[], None]:
    client = roomcast.keep_up(socketio.Client(), max_payload=None)
    return roomcast.list_presence(client, "people", show, namespace="/chat")


def managers(domain: str | None, is_on: bool, pool: str | None, logger: logging.Logger) -> list[roomcast.Manager | roomcast.AsyncManager]:
    return [
        roomcast.Manager(failure_domain=domain, batch_writes=is_on, yield_on_emit=is_on, rebalance=pool, logger=logger),
        roomcast.AsyncManager(failure_domain=domain, batch_writes=is_on, yield_on_emit=is_on, rebalance=pool, logger=logger),
        roomcast.Manager(rebalance=False, seeds={"10.0.0.7:7946"}),
        roomcast.AsyncManager(rebalance=False, seeds=(seed for seed in listed())),
    ]


def listed() -> list[str]:
    return ["10.0.0.7:7946"]


async def awaited() -> tuple[str, ...]:
    return ("10.0.0.7:7946-7953",)


def managers_with_seed_functions() -> list[roomcast.Manager | roomcast.AsyncManager]:
    return [
        roomcast.Manager(seeds=listed),
        roomcast.Manager(seeds=awaited),
        roomcast.Manager(write_only=True, seeds=lambda: listed()),
        roomcast.AsyncManager(seeds=listed),
        roomcast.AsyncManager(seeds=awaited),
        roomcast.AsyncManager(write_only=True, seeds=lambda: awaited()),
    ]


def exempt(manager: roomcast.Manager | roomcast.AsyncManager, sid: str, is_exempt: bool, namespace: str | None) -> None:
    manager.exempt_from_rebalancing(sid)
    manager.exempt_from_rebalancing(sid, is_exempt, namespace)
    manager.exempt_from_rebalancing(sid=sid, is_exempt=is_exempt, namespace=namespace)


def on_many_workers(app: Any, sio: socketio.AsyncServer) -> Any:
    return roomcast.sticky(app, sio)


async def runs_timer(manager: roomcast.Manager, async_manager: roomcast.AsyncManager) -> bool:
    return manager.claim("timer") or await async_manager.claim("timer")


def replace_host(hosts: Sequence[str] | None) -> int:
    cluster = Cluster.start(2, "chat_flask:app", hosts=hosts)
    cluster.power_off(host="a")
    return cluster.add(host="c")


async def replace_host_with_asyncio(hosts: Sequence[str] | None) -> int:
    cluster = await AsyncCluster.start(2, "chat_asgi:app", hosts=hosts)
    await cluster.power_off(host="a")
    return await cluster.add(host="c")
