"""A program for 0.5.0 with the types that it added, for `mypy --strict`. It is never run, and never edited."""

from collections.abc import Callable, Sequence
from typing import Any

import roomcast
import socketio
from roomcast import IncompleteReason, MemberState, Rooms, VerdictReason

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
