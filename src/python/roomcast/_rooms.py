"""The names of rooms.

Any hashable value is a room in Python, while the cluster knows texts and whole numbers.
"""

import ast
import contextlib
import dataclasses
import enum
import numbers
import os
import secrets
import sys
import uuid
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sized, ValuesView
from typing import Any, TypeAlias

from ._errors import warn_once

Rooms: TypeAlias = Hashable | Iterable[Hashable]
"""One room or several.

A room is any hashable value. `7` and `"7"` are different rooms for emits, but the same one for
counts, presence and replay. Node.js and Rust servers share the rooms that are strings or integers.
Each client is also in the room of its own `sid`.

Where an argument has this type, a list, tuple, set or generator is several rooms. A string, `bytes`
or a `frozenset` is one room.

- A number of any type that equals an integer, such as NumPy's, is that integer's room. Other equal
  numbers of two types, such as `2.5` and `Decimal("2.5")`, are two rooms.
- A call with both integers and numeric strings, such as `to=[1, "2"]`, also selects `"1"` and `2`.
  A Redis emitter always selects both, and `allRooms()` in Node.js lists only strings.
- Dataclasses are compared by their fields, and models by `pk`. Other objects that define `==` are
  compared by their `repr`, or else their attributes, with a warning. If another worker puts a
  client into a room of your own class, `rooms(sid)` shows a string.
"""

PREFIX = "python:"
_PROCESS = secrets.token_hex(8)


def name_of(room: Hashable) -> str | int:
    """Equal rooms have the same name in every process."""
    if isinstance(room, str):
        if room.isascii() or not any("\ud800" <= character <= "\udfff" for character in room):
            return str.__str__(room)
    elif (whole := _whole(room)) is not None and abs(whole) < 1 << 63:
        return whole
    hash(room)
    return PREFIX + _describe(room)


def rooms_in(target: Any) -> list[Any]:
    """One room or several. As in python-socketio, a tuple or any other sequence is several."""
    if isinstance(target, str | bytes | frozenset | enum.Enum | Mapping):
        return [target]
    is_sequence = isinstance(target, Sized) and hasattr(target, "__getitem__")
    # An object that can only list its members, such as a game, is a room if it can be one.
    is_collection = isinstance(target, Collection) and not isinstance(target, Hashable)
    is_several = is_sequence or is_collection or isinstance(target, Iterator | ValuesView)
    return list(target) if is_several else [target]


def names_of(target: Any) -> list[str | int]:
    return [name_of(room) for room in rooms_in(target)]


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


def _whole(value: Any) -> int | None:
    """The integer that a number of any type equals, such as NumPy's or a `Decimal`."""
    if isinstance(value, int):
        return int(value)
    with contextlib.suppress(TypeError, ValueError, ArithmeticError):
        number: Any = value
        if isinstance(value, numbers.Number) and number == int(number):
            return int(number)
    return None


def _describe(value: Any) -> str:
    kind: Any = type(value)
    if isinstance(value, str):
        return ascii(str.__str__(value))
    if (whole := _whole(value)) is not None:
        return str(whole)
    if isinstance(value, float):
        return float.__repr__(value)
    if value is None or isinstance(value, bytes):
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
        _warn_of(kind, "its attributes")
        names = sorted({*getattr(value, "__dict__", ()), *getattr(kind, "__slots__", ())})
        state = _describe(tuple(getattr(value, name, None) for name in names))
    else:
        _warn_of(kind, "its `repr`")
        state = ascii(value)
    return f"{kind.__qualname__} {state}"


def _warn_of(kind: type, means: str) -> None:
    if kind.__module__.partition(".")[0] not in sys.stdlib_module_names:
        warn_once(
            f"a room of the class {kind.__qualname__} is identified by {means}, not by `==`: if "
            "those can disagree, use a string or an integer as the room"
        )
