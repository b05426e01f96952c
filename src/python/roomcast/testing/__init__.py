"""Runs several instances of your server in a test, and partitions, delays and kills them.

`docs/test-a-split.md` is the manual.

The pytest fixtures are in `roomcast.testing.plugin`.
"""

from ._blocking import Client, Cluster
from ._client import AsyncClient
from ._cluster import AsyncCluster
from ._waiting import ClusterError

__all__ = ["AsyncClient", "AsyncCluster", "Client", "Cluster", "ClusterError"]
