"""Reads the stack frames that `inspections.py` declares, and warns of names that have changed."""

import operator
import sys
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

from . import is_imported
from .inspections import Inspection


class Call:
    """The variables of a running function, as they are at each access."""

    def __init__(self, inspection: Inspection, frame: FrameType) -> None:
        self._inspection = inspection
        self._frame = frame

    def __getitem__(self, name: str) -> Any:
        """Raises `KeyError` if the variable has no value yet, or if `calls` has warned of it."""
        assert name in self._inspection.variables, f"{name} is not in the table"
        return self._frame.f_locals[name]

    def get(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            return None


def calls(inspection: Inspection, frames: Iterable[FrameType]) -> Iterator[Call]:
    """The calls among these frames. A library causes a warning only if its module runs in one."""
    own = [it for it in frames if it.f_globals.get("__name__") == inspection.module]
    if not own:
        return
    names = [function.rpartition(".")[2] for function in inspection.functions + inspection.renamed]
    found = [frame for frame in own if frame.f_code.co_name in names]
    if not found and is_imported(inspection.module) and not _has_functions(inspection):
        inspection.warn()
    for frame in found:
        code = frame.f_code
        if set(inspection.variables) - {*code.co_varnames, *code.co_cellvars, *code.co_freevars}:
            inspection.warn()
        yield Call(inspection, frame)


def first_call(inspection: Inspection, frames: Iterable[FrameType]) -> Call | None:
    return next(calls(inspection, frames), None)


def _has_functions(inspection: Inspection) -> bool:
    versions = filter(None, [inspection.functions, inspection.renamed])
    return any(_defines(inspection.module, functions) for functions in versions)


def _defines(module_name: str, functions: tuple[str, ...]) -> bool:
    module = sys.modules[module_name]
    for name in functions:
        try:
            function = operator.attrgetter(name)(module)
        except AttributeError:
            return False
        # A renamed function may keep its old name as an alias. A decorator's wrapper is local.
        if getattr(function, "__module__", None) == module_name:
            actual = getattr(function, "__qualname__", name)
            if "<locals>" not in actual and actual.rpartition(".")[2] != name.rpartition(".")[2]:
                return False
    return True
