"""A server's flush, and its verdicts for messages that it cannot read."""

import signal

import pytest
from features import Cluster, verdicts
from harness import cluster_name, python_clients, serve, until


@pytest.mark.parametrize("mode", ["asgi", "threading", pytest.param("gevent", marks=pytest.mark.slow)])
def test_flush_names_a_stalled_replica_and_succeeds_when_it_is_back(mode):
    first, second = Cluster(mode, "asgi").servers
    assert first.do("say_and_flush", 60) is None
    second.signal(signal.SIGSTOP)
    until(lambda: first.do("say_and_flush", 0.2) == ["s1"])
    second.signal(signal.SIGCONT)
    assert first.do("say_and_flush", 60) is None


def test_all_flushes_fail_after_a_drain_that_has_lost_messages():
    cluster = Cluster("asgi")
    leaving = cluster.attach(cluster.launch("asgi", ROOMCAST_DRAIN_TIMEOUT="1s"))
    stalled = cluster.servers[0]
    assert leaving.do("say_and_flush", 60) is None
    stalled.signal(signal.SIGSTOP)
    try:
        leaving.control.begin_call("do", "say_stop_and_flush", 2)
        until(lambda: "missing:" in leaving.output)
        assert "missing: [['s0'], ['s0']]" in leaving.output
    finally:
        stalled.signal(signal.SIGCONT)


@pytest.mark.parametrize(
    ("mode", "is_named"), [("asgi", False), ("threading", False), pytest.param("threading", True, marks=pytest.mark.slow)]
)
def test_an_emit_at_import_time_does_not_fail_the_flush_of_a_handler(mode, is_named):
    command = ["uvicorn", "early_emit:app"] if mode == "asgi" else ["script", "early_emit"]
    env = {"ROOMCAST_CLUSTER": cluster_name("early"), "EXPIRES": 1} if is_named else {}
    server = serve(*command, env={"MODE": mode, **env})
    [client] = python_clients(server.url, transports=["polling"])
    assert "reaches nobody" in server.output
    assert client.call("post") == "flushed"


def test_a_client_is_told_of_a_message_in_another_format():
    cluster = Cluster("asgi")
    [server] = cluster.servers
    client = cluster.client(server, replay=True, auth={"rejoin": "lobby"})
    until(lambda: verdicts(client, "lobby") == [None], lambda: client.events)
    cluster.options = {"msgpack": True}
    other = cluster.attach(cluster.launch("asgi", SERIALIZER="msgpack"))
    until(lambda: other.do("count", "lobby") == 1)
    other.do("say", "lobby", [1])
    until(lambda: "lost" in verdicts(client, "lobby"), lambda: client.events)
    assert client.received("said") == []
