"""Runs several instances of your server in a test, and partitions, delays and kills them.

Use `Cluster` in a synchronous test, and `AsyncCluster` under asyncio or Trio. The pytest fixtures
are in `roomcast.testing.plugin`. `docs/test-a-split.md` is the guide.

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

from ._blocking import Client, Cluster
from ._client import AsyncClient
from ._cluster import AsyncCluster
from ._waiting import ClusterError

__all__ = ["AsyncClient", "AsyncCluster", "Client", "Cluster", "ClusterError"]
