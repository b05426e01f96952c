"""The pytest plugin. pytest finds it by itself; if automatic loading is off, pass `-p
roomcast.testing.plugin`.
"""

import contextlib
import sys
from collections.abc import Awaitable, Callable, Generator, Iterator
from typing import Any

import pytest

# Its classes load on first use, because pytest imports this module before `conftest.py`.
from .. import testing

__all__ = ["roomcast_async_cluster", "roomcast_cluster"]
__tracebackhide__ = True


@pytest.fixture
def roomcast_cluster() -> Iterator[Callable[..., "testing.Cluster"]]:
    """A fixture that starts clusters, and closes them when the test ends.

    Yields:
        A function with the arguments and the result of `Cluster.start`.

    Example:
        ```python
        def test_a_broadcast_reaches_another_server(roomcast_cluster):
            cluster = roomcast_cluster(2, "app:app")
            bob = cluster.client(1)
            cluster.client(0).emit("say", "hello")
            assert bob.next("said") == "hello"
        ```
    """
    with contextlib.ExitStack() as stack:
        yield lambda *args, **kwargs: stack.enter_context(testing.Cluster.start(*args, **kwargs))


@pytest.fixture
def roomcast_async_cluster() -> Iterator[Callable[..., Awaitable["testing.AsyncCluster"]]]:
    """A fixture that starts clusters for an asynchronous test, and closes them when it ends.

    It works with pytest-asyncio, and with AnyIO on asyncio or Trio.

    Yields:
        A coroutine function with the arguments and the result of `AsyncCluster.start`.

    Example:
        ```python
        @pytest.mark.anyio
        async def test_a_client_moves_after_a_crash(roomcast_async_cluster):
            cluster = await roomcast_async_cluster(2, "app:app")
            ann = await cluster.client(0)
            await cluster.kill(0)
            await cluster.eventually(lambda: ann.socket.connected)
        ```
    """

    async def start(*args: Any, **kwargs: Any) -> testing.AsyncCluster:
        cluster = await testing.AsyncCluster.start(*args, **kwargs)
        stack.callback(cluster._close)
        return cluster

    with contextlib.ExitStack() as stack:
        yield start


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(call: "pytest.CallInfo[None]") -> Generator[None, Any, None]:
    """Adds the traces to the report of a failed test, unless its error has one."""
    report = (yield).get_result()
    clusters = getattr(sys.modules.get(f"{__package__}._cluster"), "open_clusters", ())
    if not (report.failed and clusters):
        return
    if not (call.excinfo and call.excinfo.errisinstance(testing.ClusterError)):
        report.sections.extend(("roomcast cluster", cluster.trace()) for cluster in clusters)
