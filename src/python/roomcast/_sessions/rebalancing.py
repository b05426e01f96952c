"""Registers the sessions, and closes those that the engine chooses, also after a loss."""

from collections.abc import Callable, Coroutine, Iterable
from functools import cached_property
from typing import Any

from .. import _messages, _native
from .._node import Node

Close = Callable[[], Coroutine[Any, Any, None]]


class Rebalancing:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._numbers: dict[str, int] = {}
        self._closers: dict[int, Close] = {}
        node.handlers["rebalance"] = self._on_chosen

    @cached_property
    def _table(self) -> _native.SessionTable | None:
        return self._node.native.session_table()

    def join_pool(self) -> None:
        """Makes a started server count as a member of its pool, even without sessions."""
        _ = self._table

    def open(self, eio_sid: str, close: Close) -> None:
        if table := self._table:
            number = self._numbers[eio_sid] = table.open()
            self._closers[number] = close

    def end(self, eio_sid: str) -> None:
        if (number := self._numbers.pop(eio_sid, None)) and self._table:
            self._table.end(number)
            self._closers.pop(number, None)

    def set_exempt(self, eio_sid: str, is_exempt: bool) -> None:
        if (number := self._numbers.get(eio_sid)) and self._table:
            self._table.set_exempt(number, is_exempt)

    def mark_stale(self, eio_sids: Iterable[str]) -> None:
        if table := self._table:
            table.mark_stale({number for it in eio_sids if (number := self._numbers.get(it))})

    def _on_chosen(self, header: _messages.Rebalance, _: bytes) -> None:
        close = self._closers.get(header["session"])
        if self._table and self._table.claim(header["session"]) and close:
            self._node.runtime.spawn(close())
