"""Importing roomcast disturbs no other library, and its public names load on first use."""

import pytest
from harness import python


def run(source):
    process = python("-c", source)
    assert process.wait() == 0, process.output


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
