"""A pytest plugin that keeps the tests in the file `LEFT_OUT` from running, for `test-released-suites.sh`."""

import os
from collections.abc import Generator
from pathlib import Path

import pytest
import roomcast

TODAY = Path(__file__).resolve().parents[2] / "src/python/roomcast"
ENTRIES = {tuple(line.split("\t")[:2]): line for line in Path(os.environ["LEFT_OUT"]).read_text().splitlines()}


def pytest_configure() -> None:
    if Path(roomcast.__file__).resolve().parent != TODAY:
        raise pytest.UsageError(f"the tests would run against {roomcast.__file__}; expected the package in {TODAY}")


@pytest.hookimpl(tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> pytest.CollectReport | None:
    if isinstance(collector, pytest.Module) and _leaves_out(collector.path, "*"):
        return pytest.CollectReport(collector.nodeid, "passed", None, [])
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if not _leaves_out(item.path, item.nodeid.partition("::")[2])]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """A test that skips itself would be left out without an entry."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr}, but only left-out.txt may leave a test out"
    return report


def _leaves_out(file: Path, name: str) -> bool:
    entry = ENTRIES.get((file.name, name)) or ENTRIES.get((file.name, name.partition("[")[0]))
    if entry:
        with open(os.environ["LEFT_OUT_MATCHES"], "a") as matches:
            matches.write(f"{entry}\t{name}\n")
    return entry is not None
