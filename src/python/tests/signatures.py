"""Describes the public API, one line for each name, and compares it with that of the newest release.

To record a release: `python signatures.py > released/api.txt`.
"""

import dataclasses
import importlib
import inspect
import pkgutil
import re
import typing
from inspect import Parameter

MODULES = ["roomcast", "roomcast.client", "roomcast.testing", "roomcast.testing.plugin"]
UNEXPORTED = ["roomcast.__version__", "roomcast.__main__.main"]
# Programs get these from a method, so their constructors are private.
NOT_CONSTRUCTED = ["AsyncClient", "AsyncCluster", "Client", "Cluster", "PresenceCount", "PresenceList"]
# Only python-socketio calls these, and its version decides their signatures.
HOOKS = ["can_disconnect", "connect", "is_connected", "pre_connect", "pre_disconnect", "set_server"]
SPECIAL_METHODS = ["__aenter__", "__aexit__", "__bool__", "__enter__", "__exit__"]
BASES = ["builtins.Exception", "roomcast.Error", "socketio.AsyncManager", "socketio.Manager"]
POSITIONAL = [Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD]
VARIADIC = [Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD]


def describe():
    """The kind and the details of each public name. The details are a class's bases, or a function's parameters."""
    exported = [f"{module}.{name}" for module in MODULES for name in importlib.import_module(module).__all__]
    api = {}
    for path in exported + UNEXPORTED:
        value = pkgutil.resolve_name(path)
        if inspect.isclass(value):
            api.update(_describe_class(path, value))
        elif typing.get_origin(value):
            api[path] = ("type alias", "")
        elif path.startswith("roomcast.testing.plugin."):
            api[path] = ("fixture", "")
        else:
            api[path] = _describe_function(value) if callable(value) else (type(value).__name__, "")
    return api


def incompatibilities(recorded, api):
    """Why a program for the recorded API may fail with `api`. Additions are compatible."""
    for line in recorded.splitlines():
        if line.startswith("#"):
            continue
        kind, path, details = re.fullmatch(r"(.+?) (roomcast[\w.]*)(\(.*\))?", line).groups("")
        new_kind, new_details = api.get(path, ("missing", ""))
        if new_kind != kind:
            yield f"{path} was {kind}, and is {new_kind}"
        elif kind.endswith("class"):
            yield from (f"{path} has lost the base {base}" for base in _names(details) - _names(new_details))
        elif details:
            yield from (f"{path}: {problem}" for problem in _compare(_parameters(details), _parameters(new_details)))


def _describe_class(path, cls):
    is_data = dataclasses.is_dataclass(cls)
    bases = [name for name in BASES if name != path and issubclass(cls, pkgutil.resolve_name(name))]
    kind = "class" if not is_data else "frozen dataclass" if cls.__dataclass_params__.frozen else "dataclass"
    yield path, (kind, f"({', '.join(bases)})" if bases else "")
    fields = [field.name for field in dataclasses.fields(cls)] if is_data else []
    for name in fields:
        yield f"{path}.{name}", ("field", "")
    special = SPECIAL_METHODS if cls.__name__ in NOT_CONSTRUCTED else [*SPECIAL_METHODS, "__init__"]
    own = {name for base in cls.__mro__ if base.__module__.startswith("roomcast") for name in vars(base)}
    for name in sorted(own.difference(fields, HOOKS)):
        if name in special or not name.startswith("_"):
            value = getattr(cls, name)
            yield f"{path}.{name}", _describe_function(value) if callable(value) else ("attribute", "")


def _describe_function(function):
    parameters = [parameter.replace(annotation=Parameter.empty) for parameter in inspect.signature(function).parameters.values()]
    return "async def" if inspect.iscoroutinefunction(function) else "def", str(inspect.Signature(parameters))


def _names(bases):
    return set(re.findall(r"[\w.]+", bases))


def _parameters(text):
    # A default that is no literal, such as a sentinel, appears as `<...>`.
    return inspect.signature(eval(f"lambda {re.sub('<[^>]*>', '...', text[1:-1])}: None")).parameters


def _compare(old, new):
    for place, (name, was) in enumerate(old.items()):
        if was.kind in VARIADIC:
            if not any(parameter.kind == was.kind for parameter in new.values()):
                yield f"{was} is missing"
        elif name not in new:
            yield f"{name} is missing"
        elif new[name].kind not in (was.kind, Parameter.POSITIONAL_OR_KEYWORD):
            yield f"{name} is {new[name].kind.description}"
        elif was.kind in POSITIONAL and list(new).index(name) != place:
            yield f"{name} has moved"
        elif was.default is not Parameter.empty and new[name].default != was.default:
            yield f"{name} no longer defaults to {was.default!r}"
    for name, parameter in new.items():
        if name not in old and parameter.kind not in VARIADIC and parameter.default is Parameter.empty:
            yield f"{name} is new and required"


if __name__ == "__main__":
    print(f"# The public API of {pkgutil.resolve_name('roomcast.__version__')}, written by `signatures.py`.")
    for path, (kind, details) in describe().items():
        print(f"{kind} {path}{details}")
