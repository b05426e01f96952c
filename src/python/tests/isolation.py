"""A pytest plugin that isolates the tests from the machine, and shows the output of their processes when they fail."""

import os
import signal
import tempfile
from pathlib import Path

import pytest

pytest.register_assert_rewrite("harness", "shared_port")

import harness  # noqa: E402

IS_SLOW = os.environ.get("ROOMCAST_SLOW") == "1"
REQUIRES_ALL = os.environ.get("ROOMCAST_REQUIRE_ALL") == "1"
SLOW = "ROOMCAST_SLOW=1"


def pytest_sessionstart():
    # A shell's background job ignores it, and the servers would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: runs only with ROOMCAST_SLOW=1")
    # So that the fixtures end their processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for name in list(os.environ):
        # The workers of pytest-xdist need these two.
        is_setting = name.startswith("ROOMCAST_") and name not in ("ROOMCAST_SLOW", "ROOMCAST_REQUIRE_ALL")
        if is_setting or name.lower() in ("http_proxy", "https_proxy", "all_proxy"):
            del os.environ[name]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        # So that `-m slow` selects the long variants too.
        if IS_SLOW and "is_slow" in item.fixturenames:
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("slow") and not IS_SLOW:
            item.add_marker(pytest.mark.skip(reason=SLOW))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if REQUIRES_ALL and report.skipped and not hasattr(report, "wasxfail") and SLOW not in report.longrepr[2]:
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[2]}, but ROOMCAST_REQUIRE_ALL=1 allows no skipped test"
    if report.failed:
        report.sections += [(process.name, _keep_output(process)) for process in harness.started if process.output]
    return report


def _keep_output(process):
    """Returns the end of a process's output. The logs of the run get all of it."""
    if "TEST_LOGS" not in os.environ:
        return process.output[-10_000:]
    log = Path(os.environ["TEST_LOGS"], f"printed-{process.pid}.txt")
    log.write_text(process.output)
    return f"{process.output[-10_000:]}\n(all is in {log})"


@pytest.fixture(autouse=True, scope="module")
def _module_scope():
    """Gives each test module its own temporary folder, so that it finds no other module's workers."""
    with tempfile.TemporaryDirectory(prefix="rc") as folder, pytest.MonkeyPatch.context() as patch, harness.scope():
        patch.setenv("TMPDIR", folder)
        # For gunicorn's control socket.
        patch.setenv("XDG_RUNTIME_DIR", folder)
        yield


@pytest.fixture(autouse=True)
def _test_scope():
    with harness.scope():
        yield


@pytest.fixture
def trunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The workers of this test forward WebSockets, even if they share a port."""
    monkeypatch.setenv("ROOMCAST_PASS_WEBSOCKETS", "false")


@pytest.fixture
def is_slow():
    """Whether a test runs its long variant."""
    return IS_SLOW
