"""A new server with seeds lets handshakes wait until it has reached the cluster."""

import signal
import time

import pytest
from features import Cluster
from harness import until


@pytest.mark.parametrize("mode", ["asgi", *(pytest.param(it, marks=pytest.mark.slow) for it in ("threading", "gevent"))])
def test_a_handshake_waits_for_a_silent_seed(mode):
    cluster = Cluster("asgi")
    [old] = cluster.servers
    old.signal(signal.SIGSTOP)
    new = cluster.launch(mode).wait_until_listening()
    client = cluster.client(new, wait=False)
    time.sleep(2)
    assert (client.connects, client.errors) == (0, [])
    old.signal(signal.SIGCONT)
    until(lambda: client.connects or client.errors)
    assert client.errors == [] and len(client.call("do", "members")) == 2
