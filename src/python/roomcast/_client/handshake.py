"""Builds the field `roomcast` of the CONNECT packet within a size limit."""

import dataclasses
import json
from collections.abc import Iterable
from typing import Any, NamedTuple

from .cursor import Cursor

# A room name, or `None` for the whole namespace.
Room = str | None
# The number of groups that servers accept.
MAX_GROUPS = 1024


@dataclasses.dataclass(frozen=True, eq=False)
class ResumePoint:
    """Where the replay of a frozen room resumes. Rooms share these, so they are never modified."""

    position: str | None
    seen: Cursor
    # The highest one is sent first, and left out last.
    recency: int


class FrozenRoom(NamedTuple):
    room: Room
    ticket: str
    point: ResumePoint


class Handshake(NamedTuple):
    field: dict[str, Any]
    # The rooms whose tickets did not fit.
    omitted: set[Room]


def build_handshake(rooms: list[FrozenRoom], was: Iterable[str], max_bytes: int) -> Handshake:
    """The field's JSON has at most `max_bytes`, unless it is larger even without tickets."""
    field: dict[str, Any] = {"v": 2, "was": list(was), "tickets": [], "groups": []}
    omitted: set[Room] = set()
    free_bytes = max_bytes - _json_bytes({**field, "more": True})
    for group in _group(rooms):
        point = group[0].point
        header = {"rooms": len(group), "position": point.position, "seen": point.seen.numbers()}
        header_bytes = _json_bytes(header) + 1
        count = 0
        for room, ticket, _ in group:
            size = _json_bytes([room, ticket]) + 1 + (0 if count else header_bytes)
            if size > free_bytes or len(field["groups"]) == MAX_GROUPS:
                omitted.add(room)
                continue
            free_bytes -= size
            count += 1
            field["tickets"].append([room, ticket])
        if count:
            field["groups"].append({**header, "rooms": count})
    if omitted:
        field["more"] = True
    return Handshake(field, omitted)


def _group(rooms: list[FrozenRoom]) -> Iterable[list[FrozenRoom]]:
    """Groups rooms by the content of their resume points, with the most recent ones first."""
    by_point: dict[ResumePoint, list[FrozenRoom]] = {}
    by_content: dict[object, list[FrozenRoom]] = {}
    for room in sorted(rooms, key=lambda it: -it.point.recency):
        point = room.point
        if point not in by_point:
            content = (point.position, frozenset(point.seen.numbers().items()))
            by_point[point] = by_content.setdefault(content, [])
        by_point[point].append(room)
    return by_content.values()


def _json_bytes(value: object) -> int:
    # The escapes for characters outside ASCII are longer than their UTF-8.
    return len(json.dumps(value, separators=(",", ":")))
