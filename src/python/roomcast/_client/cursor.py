"""Offsets identify messages, and a cursor summarizes the offsets that a client has received."""

import re
from collections import OrderedDict
from collections.abc import Collection
from typing import NamedTuple

# The origin, which is the emitting server incarnation, and the number of the message there.
OFFSET = re.compile(r"([\w-]{8})\.(\d{1,20})", re.ASCII)
MAX_NUMBER = 2**53 - 1
# The number of origins that servers accept in a cursor.
MAX_ORIGINS = 4096
MAX_RECENT_OFFSETS = 16_384
# Twice the longest time for which servers keep a message.
RETENTION_US = 600_000_000
# Lower numbers come from emitters.
FIRST_STAMP = 2**48
# The client has the messages of all emitters that had reached a server by this origin's stamp.
ALL_EMITTERS = "________"


def parse_offset(text: str) -> tuple[str, int] | None:
    """Splits an offset into origin and number. Positions have the same form."""
    match = OFFSET.fullmatch(text)
    return (match[1], int(match[2])) if match and int(match[2]) <= MAX_NUMBER else None


class _Entry(NamedTuple):
    number: int
    # The stamp of the first position after the entry was raised.
    stamp_us: int | None = None


class Cursor:
    """The highest message number received from each origin."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    def numbers(self) -> dict[str, int]:
        return {origin: entry.number for origin, entry in self._entries.items()}

    def copy(self) -> "Cursor":
        other = Cursor()
        other._entries = self._entries.copy()
        return other

    def advance(self, origin: str, number: int) -> None:
        self._put(origin, _Entry(number))

    def merge(self, other: "Cursor") -> None:
        """Raises this cursor to the maximum of both, for each origin."""
        for origin, entry in other._entries.items():
            self._put(origin, entry)

    def retire_emitters(self, until: int, keep: Collection[object]) -> None:
        """Replaces the entries of emitters, except those in `keep`, with one stamp."""
        self._entries = {
            origin: entry
            for origin, entry in self._entries.items()
            if entry.number >= FIRST_STAMP or origin in keep
        }
        self.advance(ALL_EMITTERS, until)

    def prune(self, stamp_us: int) -> None:
        """Drops origins whose messages have expired on all servers, judged by a new position."""
        for origin, entry in list(self._entries.items()):
            if entry.stamp_us is None:
                self._entries[origin] = _Entry(entry.number, stamp_us)
            elif stamp_us - entry.stamp_us > RETENTION_US:
                del self._entries[origin]

    def _put(self, origin: str, entry: _Entry) -> None:
        known = self._entries.get(origin)
        if known and entry.number <= known.number:
            return
        # The order is that of the last raise, so the limit evicts the quietest origin.
        self._entries.pop(origin, None)
        self._entries[origin] = entry
        if len(self._entries) > MAX_ORIGINS:
            del self._entries[next(iter(self._entries))]


class RecentOffsets:
    """The newest offsets. A message to several rooms can be replayed for each of them."""

    def __init__(self) -> None:
        self._offsets: OrderedDict[str, None] = OrderedDict()

    def add(self, offset: str) -> bool:
        """Remembers an offset, and returns whether it is new."""
        if offset in self._offsets:
            return False
        self._offsets[offset] = None
        if len(self._offsets) > MAX_RECENT_OFFSETS:
            self._offsets.popitem(last=False)
        return True
