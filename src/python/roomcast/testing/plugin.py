"""The pytest plugin. pytest finds it by itself; if automatic loading is off, pass `-p
roomcast.testing.plugin`.
"""

import contextlib
from collections.abc import Awaitable, Callable, Generator, Iterator
from typing import Any

import pytest

from ._blocking import Cluster
from ._cluster import AsyncCluster, open_clusters
from ._waiting import ClusterError

__all__ = ["roomcast_async_cluster", "roomcast_cluster"]
__tracebackhide__ = True


@pytest.fixture
def roomcast_cluster() -> Iterator[Callable[..., Cluster]]:
    """`roomcast.testing.Cluster.start`, for clusters that end with the test."""
    with contextlib.ExitStack() as stack:
        yield lambda *args, **kwargs: stack.enter_context(Cluster.start(*args, **kwargs))


@pytest.fixture
def roomcast_async_cluster() -> Iterator[Callable[..., Awaitable[AsyncCluster]]]:
    """`roomcast.testing.AsyncCluster.start`, for clusters that end with the test."""

    async def start(*args: Any, **kwargs: Any) -> AsyncCluster:
        cluster = await AsyncCluster.start(*args, **kwargs)
        stack.callback(cluster._close)
        return cluster

    with contextlib.ExitStack() as stack:
        yield start


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(call: "pytest.CallInfo[None]") -> Generator[None, Any, None]:
    """Adds the traces to the report of a failed test, unless its error has one."""
    report = (yield).get_result()
    if report.failed and not (call.excinfo and call.excinfo.errisinstance(ClusterError)):
        report.sections.extend(("roomcast cluster", cluster.trace()) for cluster in open_clusters)
