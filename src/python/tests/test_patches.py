"""The table of patches matches the source, and its wrapper tolerates other versions."""

import ast
import inspect
import re
import sys
from types import ModuleType, SimpleNamespace

import pytest
from harness import TESTS
from roomcast._errors import forget_warnings
from roomcast._patches import patch, sanic_manager
from roomcast._patches.table import TABLE, Row

PACKAGE = TESTS.parent / "roomcast"


@pytest.fixture
def library(monkeypatch):
    class Server:
        def start(self, port):
            return [port]

        async def stop(self):
            pass

    module = ModuleType("library")
    module.Server = Server
    monkeypatch.setitem(sys.modules, "library", module)
    monkeypatch.setitem(TABLE, "library.Server", Row("serve", wraps=("start", "stop", "gone", "new"), optional=("new",)))
    forget_warnings()
    return module


def add_mark(original, server, port):
    return [*original(server, port), "wrapped"]


def own_messages(caplog):
    """The clients of earlier tests can still log from their threads."""
    return [record.getMessage() for record in caplog.records if record.name == "roomcast"]


def test_the_source_wraps_the_members_of_the_table_and_assigns_no_others():
    wrapped = set()
    assigned = set()
    # The table leaves out the changes to single WebSockets.
    files = [file for file in PACKAGE.glob("_web/*.py") if file.stem not in ("asgi", "outlet", "wires")]
    for file in [*files, PACKAGE / "_patches/sanic_manager.py"]:
        for node in ast.walk(ast.parse(file.read_text())):
            match node:
                case ast.Call(func=ast.Name("patch" | "patch_object"), args=[first, *_]):
                    path = first.value if isinstance(first, ast.Constant) else getattr(sanic_manager, first.id)
                    wrapped |= {(path, keyword.arg) for keyword in node.keywords}
                case ast.Attribute(ctx=ast.Store()) if ast.unparse(node.value) != "self" and not node.attr.startswith("_roomcast"):
                    assigned.add(node.attr)
    assert wrapped == {(path, name) for path, row in TABLE.items() for name in row.wraps}
    assert assigned <= {name for row in TABLE.values() for name in row.sets}


def test_the_table_has_the_hooks_in_the_standard_library():
    source = "".join(file.read_text() for file in PACKAGE.rglob("*.py"))
    hooks = r"atexit\.register|multiprocessing\.util\.\w+|os\.register_at_fork|signal\.(?:signal|siginterrupt)|sys\.(?:meta_path|\w*hooks?)"
    listed = {f"{path}.{name}" for path, row in TABLE.items() for name in row.sets if path.partition(".")[0] in sys.stdlib_module_names}
    assert set(re.findall(hooks, source)) == listed


def test_a_member_is_wrapped_once_also_beneath_another_wrapper(library):
    assert patch("library.Server", start=add_mark)
    inner = library.Server.start
    library.Server.start = lambda server, port: inner(server, port=port)
    assert not patch("library.Server", start=add_mark)
    assert library.Server().start(80) == [80, "wrapped"]


def test_a_coroutine_function_stays_one(library):
    async def stop(original, server):
        await original(server)

    patch("library.Server", stop=stop)
    assert inspect.iscoroutinefunction(library.Server.stop)


def test_a_missing_member_is_reported_once_and_the_others_are_wrapped(library, caplog):
    for _ in range(2):
        patch("library.Server", gone=add_mark, new=add_mark, start=add_mark)
    [warning] = own_messages(caplog)
    assert warning.startswith("library.Server.gone is missing")
    assert not hasattr(library.Server, "gone")
    assert library.Server().start(80) == [80, "wrapped"]


def test_a_missing_class_is_reported_only_after_the_import_of_its_module(library, caplog):
    del library.Server
    library.__spec__ = SimpleNamespace(_initializing=True)
    assert not patch("library.Server", start=add_mark)
    assert own_messages(caplog) == []
    library.__spec__._initializing = False
    assert not patch("library.Server", start=add_mark)
    [warning] = own_messages(caplog)
    assert warning.startswith("library.Server is missing")
