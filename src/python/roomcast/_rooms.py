"""The names of rooms.

Any hashable value is a room in Python, while the cluster knows texts and whole numbers.
"""

import ast
import dataclasses
import enum
import os
import secrets
import uuid
from collections.abc import Hashable
from typing import Any

PREFIX = "python:"
_PROCESS = secrets.token_hex(8)


def name_of(room: Hashable) -> str | int:
    """Equal rooms have the same name in every process."""
    if isinstance(room, str):
        if room.isascii() or not any("\ud800" <= character <= "\udfff" for character in room):
            return str.__str__(room)
    elif isinstance(room, int | float) and abs(room) < 1 << 63 and room == int(room):
        return int(room)
    hash(room)
    return PREFIX + _describe(room)


def names_of(rooms: Any) -> list[str | int]:
    """The names of one room or several. As in python-socketio, a tuple counts as several."""
    return (
        [name_of(room) for room in rooms]
        if isinstance(rooms, list | tuple | set)
        else [name_of(rooms)]
    )


def room_of(name: str | int) -> Hashable:
    """The room that another server means. If that is no literal or UUID, its name stands for it."""
    if isinstance(name, int) or not name.startswith(PREFIX) or len(name) > 1024:
        return name
    text = name.removeprefix(PREFIX)
    try:
        room: Hashable = uuid.UUID(text[5:]) if text.startswith("uuid ") else ast.literal_eval(text)
        return room if name_of(room) == name else name
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        return name


def _describe(value: Any) -> str:
    kind: Any = type(value)
    if isinstance(value, str):
        return ascii(str.__str__(value))
    if isinstance(value, int) or (isinstance(value, float) and value.is_integer()):
        return str(int(value))
    if value is None or isinstance(value, bytes | float):
        return repr(value)
    if isinstance(value, uuid.UUID):
        return f"uuid {value}"
    if isinstance(value, tuple):
        return f"({''.join(_describe(item) + ',' for item in value)})"
    if isinstance(value, frozenset):
        return f"frozenset({','.join(sorted(map(_describe, value)))})"
    if isinstance(value, enum.Enum):
        state = ascii(value.name or value.value)
    elif kind.__eq__ is object.__eq__:
        # It equals nothing in another process.
        state = f"{_PROCESS} {os.getpid()} {id(value)}"
    elif dataclasses.is_dataclass(value):
        state = _describe(
            tuple(
                getattr(value, field.name) for field in dataclasses.fields(value) if field.compare
            )
        )
    elif getattr(value, "pk", None) is not None:
        # Two Django models can have the same text.
        state = f"{kind.__module__} {_describe(value.pk)}"
    elif kind.__repr__ is object.__repr__:
        names = sorted({*getattr(value, "__dict__", ()), *getattr(kind, "__slots__", ())})
        state = _describe(tuple(getattr(value, name, None) for name in names))
    else:
        state = ascii(value)
    return f"{kind.__qualname__} {state}"
