"""A user's program for `mypy --strict`, which also fails at an unused `type: ignore`. It is never run."""

import dataclasses
import enum
import json
import uuid
from collections.abc import Callable, Hashable, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal

import roomcast
from roomcast.testing import AsyncClient, AsyncCluster, Client, Cluster
from typing_extensions import assert_type

State = Literal["live", "suspect", "unreachable", "leaving", "dead"]
Reason = Literal["expired", "evicted", "lost", "unkept", "invalid", "pending"]


class Team(enum.Enum):
    RED = 1


@dataclasses.dataclass(frozen=True)
class Game:
    number: int


def results(manager: roomcast.Manager, sid: str) -> None:
    assert_type(manager.rejoin(sid, "lobby", since=datetime.now()).reason, Reason | None)
    assert_type(manager.count(), int)
    assert_type(manager.clients("lobby"), list[roomcast.ClientInfo])
    assert_type(manager.members()[0].state, State)
    assert_type(manager.get_rooms(sid, "/"), list[Hashable])
    assert_type(manager.call_servers("add", [1, 2]), dict[str, Any])
    assert_type(manager.watch_presence("lobby").entries, Mapping[str, list[roomcast.ClientInfo]])
    assert_type(manager.watch_presence_count("lobby").count, int)
    manager.watch_presence("lobby", lambda changes: assert_type(changes[0].type, Literal["came", "changed", "left"]))
    manager.on_cluster_event(on_cluster_event)


async def asynchronous_results(manager: roomcast.AsyncManager, sid: str) -> None:
    assert_type((await manager.rejoin(sid, ["lobby", 7], since=0)).reason, Reason | None)
    assert_type(await manager.count(), int)
    assert_type(await manager.clients("lobby"), list[roomcast.ClientInfo])
    assert_type(await manager.call_servers("add"), dict[str, Any])
    assert_type(await manager.watch_presence("lobby"), roomcast.PresenceList)
    assert_type(await manager.watch_presence_count("lobby"), roomcast.PresenceCount)
    await manager.emit("said", to=[["lobby"]])  # type: ignore[list-item]


def on_cluster_event(event: roomcast.ClusterEvent) -> None:
    assert_type(event.type, Literal["join", "state", "leave", "lost"])
    assert_type(event.state, State | None)


def aliases(state: roomcast.MemberState, reason: roomcast.VerdictReason) -> None:
    assert_type(state, State)
    assert_type(reason, Reason)


def errors(lost: roomcast.LostError, incomplete: roomcast.IncompleteError) -> None:
    assert_type(lost.missing, Sequence[str])
    assert_type(incomplete.missing, list[str])


def accepted_rooms(manager: roomcast.Manager, names: list[str], mixed: list[object], users: dict[int, str], unknown: object) -> None:
    manager.emit("said", to=None)
    manager.emit("said", to=7)
    manager.emit("said", to=b"lobby")
    manager.emit("said", to=uuid.uuid4())
    manager.emit("said", to=Team.RED)
    manager.emit("said", to=Game(7))
    manager.emit("said", to=unknown)
    manager.emit("said", to=("lobby", 7))
    manager.emit("said", to=["lobby", 7, ("game", 7)])
    manager.emit("said", to={"lobby"})
    manager.emit("said", to=mixed)
    manager.emit("said", to=users.keys())
    manager.emit("said", to=users.values())
    manager.emit("said", to=(name for name in names))
    manager.emit("said", room=names, skip_sid=names)
    manager.inform_presence("people", names)


def arguments_of_released_programs(text: str, packet_class: type[object]) -> None:
    roomcast.Manager(serializer=text, json=json)
    roomcast.Manager(serializer=packet_class)


def seed_functions() -> None:
    async def seeds() -> list[str]:
        return ["10.0.0.7:7946"]

    roomcast.AsyncManager(seeds=seeds)
    roomcast.Manager(seeds=lambda: ("10.0.0.7:7946",))


def mistakes(manager: roomcast.Manager, sid: str) -> None:
    roomcast.Manager(seeds=float)  # type: ignore[arg-type]
    manager.emit("said", to=[["lobby"]])  # type: ignore[list-item]
    manager.count([["lobby"]])  # type: ignore[list-item]
    manager.clients([["lobby"]])  # type: ignore[list-item]
    manager.rejoin(sid, [["lobby"]])  # type: ignore[list-item]
    manager.inform_presence("people", [["lobby"]])  # type: ignore[list-item]
    manager.watch_presence(["lobby"])  # type: ignore[arg-type]
    roomcast.Manager(serializer=json)  # type: ignore[arg-type]
    print(manager.members()[0].state == "alive")  # type: ignore[comparison-overlap]
    print(manager.rejoin(sid, "lobby").reason == "timeout")  # type: ignore[comparison-overlap]


class SocketIoClient:
    def connect(self, url: str) -> None: ...
    def emit(self, event: str) -> None: ...


def clients(sio: SocketIoClient) -> None:
    assert_type(roomcast.keep_up(sio), SocketIoClient)
    assert_type(roomcast.list_presence(sio, "people", lambda people, room: assert_type(room, str)), Callable[[], None])


async def kits() -> None:
    with Cluster.start(2, "app:app") as blocking:
        assert_type(blocking.client(0), Client)
    async with await AsyncCluster.start(2, ["uvicorn", "app:app"]) as cluster:
        assert_type(await cluster.client(0), AsyncClient)
