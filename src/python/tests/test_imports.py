"""Importing roomcast disturbs no other library, and its public names load on first use. Its modules have no import cycle."""

import ast
import functools
import graphlib
import importlib.util

import pytest
from harness import TESTS, python


def run(source):
    process = python("-c", source)
    assert process.wait() == 0, process.output


@functools.cache
def imports() -> dict[str, set[str]]:
    """The relative imports of each private module, including those in functions and for types."""
    files = [file.relative_to(TESTS.parent) for file in TESTS.parent.glob("roomcast/**/*.py")]
    modules = {".".join(file.with_suffix("").parts).removesuffix(".__init__"): file for file in files}
    graph: dict[str, set[str]] = {module: set() for module in modules if "._" in module}
    for module, imported in graph.items():
        file = modules[module]
        for node in ast.walk(ast.parse((TESTS.parent / file).read_text())):
            if isinstance(node, ast.ImportFrom) and node.level:
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), ".".join(file.parent.parts))
                imported.update(name if (name := f"{base}.{it.name}") in modules else base for it in node.names)
    return graph


def test_the_private_modules_have_no_import_cycle() -> None:
    graphlib.TopologicalSorter(imports()).prepare()


def test_the_write_path_depends_on_no_other_folder() -> None:
    reached = {module for module in imports() if module.startswith("roomcast._writes")}
    while further := {it for module in reached for it in imports().get(module, ())} - reached:
        reached |= further
    names = {module.split(".")[1] for module in reached - {"roomcast"}}
    assert {name for name in names if (TESTS.parent / "roomcast" / name).is_dir()} == {"_writes"}


def test_the_package_and_its_plugin_load_no_other_library():
    run("""
import sys, pytest
before = set(sys.modules)
import roomcast.__main__, roomcast.client, roomcast.testing.plugin
for module in roomcast, roomcast.testing:
    assert set(module.__all__) <= set(dir(module))
    assert not hasattr(module, "unknown")
added = {name.partition(".")[0] for name in set(sys.modules) - before}
assert added - sys.stdlib_module_names == {"roomcast"}, added
assert not added & {"asyncio", "concurrent", "http", "multiprocessing", "ssl"}, added
""")


@pytest.mark.slow
def test_a_conftest_can_apply_the_patches_of_gevent(tmp_path):
    (tmp_path / "conftest.py").write_text("from gevent import monkey; monkey.patch_all()")
    (tmp_path / "test_tls.py").write_text("def test_tls(): import urllib3.util.ssl_; urllib3.util.ssl_.create_urllib3_context()")
    process = python("-m", "pytest", "-p", "roomcast.testing.plugin", tmp_path, env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
    assert process.wait() == 0, process.output
    assert "MonkeyPatchWarning" not in process.output


@pytest.mark.slow
@pytest.mark.parametrize("first", ["Member", "ClientInfo", "Verdict", "Manager", "testing.Cluster"])
def test_any_public_name_can_be_the_first(first):
    run(f"""
import pickle, roomcast.testing
kind = roomcast.{first}
assert pickle.loads(pickle.dumps(kind)) is kind
from roomcast import *
from roomcast.testing import *
assert globals()[kind.__name__] is kind
""")


@pytest.mark.slow
@pytest.mark.parametrize("modules", ["roomcast, sanic", "sanic, roomcast"])
def test_the_import_alone_patches_the_manager_of_sanic(modules):
    run(f"""
import io, logging, sys
logging.basicConfig(stream=(log := io.StringIO()))
import {modules}
assert sanic.worker.manager.WorkerManager.join.__module__ == "roomcast._patches"
assert "socketio" not in sys.modules
assert log.getvalue() == ""
""")
