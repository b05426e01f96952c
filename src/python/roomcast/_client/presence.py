"""The presence lists of a client's rooms, from the complete lists and deltas that servers push."""

from collections.abc import Callable
from typing import Any

from .._runtime import call


class PresenceLists:
    def __init__(self, show: Callable[[dict[str, Any], str], object]) -> None:
        self._show = show
        self._rooms: dict[str, dict[str, Any]] = {}

    async def apply(self, changes: list[Any], is_complete: bool, room: str, *_: object) -> None:
        # Changes that arrive before the complete list are included in it.
        if not is_complete and room not in self._rooms:
            return
        if is_complete:
            self._rooms[room] = {}
        people = self._rooms[room]
        for key, value in changes:
            if value is None:
                people.pop(key, None)
            else:
                people[key] = value
        await call(self._show, people.copy(), room)
