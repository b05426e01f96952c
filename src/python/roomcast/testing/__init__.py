"""Runs several instances of your server in a test, and partitions, delays and kills them.

Use `Cluster` in a synchronous test, and `AsyncCluster` under asyncio or Trio. The pytest fixtures
are in `roomcast.testing.plugin`. `docs/test-a-split.md` is the guide.

A `write_only` manager in a server's process or in its children bypasses the faults.

Example:
    ```python
    def test_messages_arrive_after_a_split(roomcast_cluster):
        cluster = roomcast_cluster(2, "app:app")
        ann = cluster.client(0)
        bob = cluster.client(1)
        cluster.partition([0], [1])
        ann.emit("say", "are you there?")
        cluster.heal()
        assert bob.next("said") == "are you there?"
    ```
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._blocking import Client, Cluster
    from ._client import AsyncClient
    from ._cluster import AsyncCluster
    from ._waiting import ClusterError
else:

    def __getattr__(name: str) -> object:
        # pytest imports this package for its plugin, before gevent can patch `ssl`.
        if name in ("Client", "Cluster"):
            from . import _blocking as module
        elif name == "AsyncClient":
            from . import _client as module
        elif name == "AsyncCluster":
            from . import _cluster as module
        elif name == "ClusterError":
            from . import _waiting as module
        else:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, getattr(module, name))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = ["AsyncClient", "AsyncCluster", "Client", "Cluster", "ClusterError"]
