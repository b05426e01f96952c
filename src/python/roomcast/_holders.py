"""Finds out how a program holds an application that it has created late.

A lazy factory keeps its only application in a variable. A dispatcher keeps its tenants in a
container, and perhaps the newest one in a variable too. The search runs none of the program's code.

The managers document this exception for a lazy factory. The search gains no new cases: a program
that it does not recognize gives its manager a `cluster` name.

A router's list of routes is a container too, so a factory that mounts Socket.IO in Starlette needs
a name. Tenants that take turns in one variable, and are held nowhere else, look like one.
"""

import asyncio
import collections
import contextlib
import enum
import functools
import gc
import itertools
import sys
import sysconfig
from collections.abc import Collection, Iterable, Iterator
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from ._web.base import MAX_OBJECTS, referents, search

# The name of an attribute or variable, or `None` for the item of a container; and its value.
Reference = tuple[str | None, object]
_CACHE = type(functools.cache(int))


class Unnamed(enum.Enum):
    #: No variable holds it, perhaps because its factory is still running.
    UNHELD = enum.auto()
    #: It is in a container, or the program is too large to rule that out.
    CONTAINED = enum.auto()


def name_of(parts: Collection[object], creator: str, roots: Iterable[object] = ()) -> str | Unnamed:
    """Names an application after all variables and attributes that lead to one of its parts.

    The search begins at the modules of the package `creator`, and at all that are not installed.
    Further `roots` add no names, but can reveal a container.
    """
    modules = _own_modules(creator)
    graph = _Graph(parts, modules)
    # The modules go first, so that a name does not depend on the current request.
    if not (graph.add(list(modules.values())) and graph.add(list(roots))):
        return Unnamed.CONTAINED
    names = set()
    for holder in search(parts, lambda it: parts if it is parts else graph.holders(it)):
        for parent, name in graph.incoming.get(id(holder), ()):
            if name is None:
                return Unnamed.CONTAINED
            if path := graph.paths.get(id(parent)):
                names.add(f"{path}.{name}")
    return " ".join(sorted(names)) or Unnamed.UNHELD


class _Graph:
    """The references between the program's objects."""

    def __init__(self, parts: Collection[object], modules: dict[str, ModuleType]) -> None:
        #: By id: the holders of an object, each with its name for it.
        self.incoming: dict[int, list[tuple[object, str | None]]] = collections.defaultdict(list)
        #: By id: the shortest chain of names from a module.
        self.paths = {id(module): name for name, module in modules.items()}
        # The application's own containers say nothing about tenants.
        self._done = set(map(id, parts))
        self._modules = modules
        # The number of references, whose limit also bounds the time.
        self._count = 0
        self._fields: dict[int, list[tuple[str, Any]]] = {}

    def holders(self, value: object) -> list[object]:
        return [holder for holder, _ in self.incoming.get(id(value), ())]

    def add(self, roots: list[object]) -> bool:
        """Adds all that these objects lead to. Returns false at the limit."""
        self._count += len(roots) + 1
        found = search(roots, lambda it: roots if it is roots else self._follow(it))
        return all(self._count < MAX_OBJECTS for _ in found) and self._count < MAX_OBJECTS

    def _follow(self, value: object) -> Iterator[object]:
        if id(value) in self._done:
            return
        self._done.add(id(value))
        path = self.paths.get(id(value))
        for name, item in self._references(value):
            if self._count >= MAX_OBJECTS:
                return
            if gc.is_tracked(item) and not issubclass(type(item), ModuleType):
                self._count += 1
                self.incoming[id(item)].append((value, name))
                if path and name:
                    self.paths.setdefault(id(item), f"{path}.{name}")
                yield item

    def _references(self, value: Any) -> Iterable[Reference]:
        kind = type(value)
        if kind is dict or kind is list or kind is tuple or kind is set:
            return _items(gc.get_referents(value))
        if issubclass(kind, ModuleType):
            variables = _named(object.__getattribute__(value, "__dict__"))
            return [(name, it) for name, it in variables if not _is_imported(name, it, value)]
        if issubclass(kind, type):
            variables = type.__getattribute__(value, "__dict__").copy()
            return _named(variables) if variables.get("__module__") in self._modules else []
        if kind is FunctionType:
            defaults = [(None, value.__defaults__), (None, value.__kwdefaults__)]
            return [*_closure(value), *_named(value.__dict__), *defaults]
        if kind is _CACHE:
            return _cached(value)
        # An event loop leads to every running request, and a presence watch to roomcast's tables.
        is_own = str(vars(kind).get("__module__")).startswith(f"{__package__}.")
        held = [] if is_own or issubclass(kind, asyncio.AbstractEventLoop) else referents(value)
        if not held:
            return []
        attributes, known = self._attributes(value)
        others: Iterable[object] = (it for it in held if id(it) not in known)
        # A subclass of a container may have the same object as an attribute and as an item.
        if issubclass(kind, dict):
            others = itertools.chain(others, list(dict.values(value)))
        elif issubclass(kind, list):
            others = itertools.chain(others, list.copy(value))
        return itertools.chain(attributes, _items(others))

    def _attributes(self, value: object) -> tuple[list[Reference], set[int]]:
        """Also returns the ids of the objects that they account for."""
        kind = type(value)
        if id(kind) not in self._fields:
            self._fields[id(kind)] = [
                (name, field)
                for base in kind.__mro__
                for name, field in list(vars(base).items())
                if type(field) is MemberDescriptorType
                or (name == "__dict__" and type(field) is GetSetDescriptorType)
            ]
        attributes: list[Reference] = []
        known = {id(kind)}
        for name, field in self._fields[id(kind)]:
            with contextlib.suppress(AttributeError):  # an empty slot
                item = field.__get__(value)
                known.add(id(item))
                is_dict = name == "__dict__" and type(item) is dict
                attributes += _named(item) if is_dict else [(name, item)]
        return attributes, known | {id(item) for _, item in attributes}


def _own_modules(creator: str) -> dict[str, ModuleType]:
    standard = sysconfig.get_path("stdlib")
    own = {}
    for name, module in sorted(sys.modules.copy().items()):
        if issubclass(type(module), ModuleType):
            file = object.__getattribute__(module, "__dict__").get("__file__")
            package = name.partition(".")[0]
            is_installed = (
                not isinstance(file, str)
                or (package in sys.stdlib_module_names and file.startswith(standard))
                or "site-packages" in file
                or "dist-packages" in file
            )
            if package != __package__ and (package == creator or not is_installed):
                own[name] = module
    return own


def _items(values: Iterable[object]) -> Iterator[Reference]:
    """Skips plain data quickly. The garbage collector tracks all that can hold an application."""
    return zip(itertools.repeat(None), filter(gc.is_tracked, values))


def _named(variables: dict[Any, object]) -> list[Reference]:
    return [
        (name if type(name) is str else None, value)
        for name, value in list(variables.items())
        if name not in ("__builtins__", "__loader__", "__spec__")
    ]


def _is_imported(name: str | None, value: Any, module: ModuleType) -> bool:
    """Workers differ in the modules that have imported a function or class so far."""
    if not issubclass(type(value), (type, FunctionType, _CACHE)):
        return False
    home = sys.modules.get(str(getattr(value, "__module__", None)), module)
    return home is not module and getattr(home, "__dict__", {}).get(name) is value


def _closure(function: FunctionType) -> Iterator[Reference]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # an empty cell
            yield name, cell.cell_contents


def _cached(cache: Any) -> Iterable[Reference]:
    """The result of a call without arguments is like an attribute. All others are items."""
    held = [it for it in gc.get_referents(cache) if it is not cache.__dict__]
    table = next((it for it in held if type(it) is dict and len(it) == 1 and () in it), None)
    if table is None:
        return _items(held)
    # A bounded cache holds its results itself, and not in its table.
    return [("()", it) for it in [*table.values(), *held] if it is not table]
