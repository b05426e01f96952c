"""Hosts in `roomcast.testing`, and what clients get when a failure domain fails."""

import asyncio
import contextlib
import errno
import re
import socket
import sys

import pytest
import roomcast
from harness import DEADLINE_SECONDS, python
from roomcast.testing import AsyncCluster, ClusterError, _relay
from test_testing import has_ended, start

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the loopback addresses of Linux")
slow = pytest.mark.slow
REPLAY = "uvicorn kit_replay:app --port $PORT"
HOSTS = ["a", "a", "b", "c"]
INVALID_NAMES = ["", "a\nb", "é" * 127]
# Longer than failure detection and the resume window together.
GIVE_UP_SECONDS = 25


def parse(address):
    ip, port = address.split(":")
    return ip, int(port)


def is_closed(address):
    """Whether the system answers a packet to this address with "port unreachable"."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe, contextlib.suppress(TimeoutError):
        probe.settimeout(0.1)
        probe.connect(address)
        probe.send(b"?")
        try:
            probe.recv(1)
        except ConnectionRefusedError:
            return True
    return False


def join(cluster, server):
    """Connects a client with replay. Its `verdicts` has "complete" or the reason for each `rejoined` of the lobby."""
    verdicts = []

    def rejoined(room, ticket, is_complete, reason):
        if room:
            verdicts.append("complete" if is_complete else reason)

    # A replay can include the 50 ms before a join.
    cluster.sleep(0.2)
    client = cluster.client(server, prepare=lambda socket: roomcast.keep_up(socket).on("rejoined", rejoined))
    cluster.eventually(lambda: verdicts)
    client.verdicts = verdicts
    return client


def come_back(cluster, client, server):
    """Connects a client again, and returns its verdict."""
    count = len(client.verdicts)
    cluster.eventually(lambda: not client.socket.connected)
    client.socket.connect(cluster.url(server), transports=["websocket"])
    cluster.eventually(lambda: len(client.verdicts) > count)
    return client.verdicts[count]


def say(client, text):
    assert client.emit_with_ack("say", text) == "flushed"


def test_a_host_is_powered_off_in_silence_and_a_restart_powers_it_on():
    with start(3, hosts=["a", "a", "b"]) as cluster:
        addresses = [parse(server.address) for server in cluster._inner._running.values()]
        assert [ip for ip, _ in addresses] == ["127.0.0.2", "127.0.0.2", "127.0.0.3"]
        clients = [cluster.client(0), cluster.client(1)]
        pids = [client.emit_with_ack("where")[1] for client in clients]
        with pytest.raises(ValueError, match=r"there is no host 'c': expected one of \['a', 'b'\]"):
            cluster.power_off("c")

        cluster.power_off("a")
        assert all(map(has_ended, pids))
        assert not any(map(is_closed, addresses[:2]))
        assert [client.emit_with_ack("where")[0] for client in clients] == ["s2", "s2"]

        cluster.restart(0)
        cluster.eventually(lambda: is_closed(addresses[1]))
        cluster.converged()
        cluster.client(0).emit("say", "back")
        assert [client.next("said") for client in clients] == ["back", "back"]
        assert re.search(r"the host a is powered off.*s1 +loses power.*s0 +starts at \S+ on the host a", cluster.trace(), re.S)


def test_the_relay_passes_nothing_from_a_host_that_is_off():
    with contextlib.closing(_relay.Relay()) as relay, contextlib.ExitStack() as stack:
        off, sender, recipient = sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(3)]
        addresses = []
        for number, own in enumerate(sockets):
            own.bind(("127.0.0.1", 0))
            own.settimeout(DEADLINE_SECONDS)
            addresses.append(parse(relay.attach(number, own.getsockname()[1], f"127.0.0.{number + 2}")))
        relay.power_off("127.0.0.2")
        relay.detach(off.getsockname()[1])
        off.sendto(b"goodbye", addresses[2])
        sender.sendto(b"end", addresses[2])
        assert recipient.recvfrom(9) == (b"end", addresses[1])


def test_invalid_hosts_are_named():
    for count, hosts, text in [
        (2, "ab", "expected a list with a name for each of the 2 servers"),
        (2, ["a"], "expected a list with a name for each of the 2 servers"),
        (254, [f"h{number}" for number in range(254)], "at most 253 hosts"),
        *((1, [name], "expected a name of 1 to 253 bytes") for name in [*INVALID_NAMES, 1]),
    ]:
        with pytest.raises((TypeError, ValueError), match=text):
            start(count, hosts=hosts)
    with pytest.raises(ValueError, match="the cluster sets ROOMCAST_FAILURE_DOMAIN"):
        start(1, hosts=["a"], env={"ROOMCAST_FAILURE_DOMAIN": "b"})


def test_a_missing_loopback_address_names_the_remedy(monkeypatch):
    def bind(self, address):
        raise OSError(errno.EADDRNOTAVAIL, "Can't assign requested address")

    monkeypatch.setattr(socket.socket, "bind", bind)
    with pytest.raises(ClusterError, match=r"the host 'a' needs the loopback address 127.0.0.2.*sudo ifconfig lo0 alias 127.0.0.2 up"):
        start(1, hosts=["a"])


def test_an_invalid_failure_domain_is_refused():
    with pytest.raises(TypeError, match="invalid argument failure_domain: expected a string, not int"):
        roomcast.Manager(failure_domain=1)
    source = f"""
import roomcast, socketio
for name in {INVALID_NAMES!a}:
    try:
        socketio.Server(async_mode="threading", client_manager=roomcast.Manager(failure_domain=name)).manager.start()
    except roomcast.StartError as error:
        print("refused:", error)
"""
    script = python("-c", source)
    assert script.wait() == 0
    assert len(re.findall("refused:.*1 to 253 bytes", script.output)) == len(INVALID_NAMES), script.output


@slow
def test_an_asynchronous_test_adds_servers_and_powers_a_host_off_during_a_shutdown():
    async def main():
        async with await start(1, kind=AsyncCluster, hosts=["a"]) as cluster:
            ann = await cluster.client(0)
            address = parse(cluster._running[0].address)
            assert await cluster.add("b") == 1
            await asyncio.gather(cluster.shut_down(0), cluster.power_off("a"))
            assert not is_closed(address)
            assert (await ann.emit_with_ack("where"))[0] == "s1"
            assert await cluster.add("a") == 2
            await cluster.eventually(lambda: is_closed(address))
            await cluster.converged()
            await (await cluster.client(2)).emit("say", "hello")
            assert await ann.next("said") == "hello"

    asyncio.run(main())


@slow
def test_a_power_off_of_two_servers_loses_no_flushed_message_and_nobody_is_told_to_reload():
    with start(3, REPLAY, hosts=HOSTS[:3]) as cluster:
        assert cluster.add("c") == 3
        cluster.converged()
        ann, bob, away = moved = [join(cluster, 0), join(cluster, 1), join(cluster, 1)]
        away.socket.disconnect()
        # No other host has a client yet, so only the replicas outlive the power-off.
        say(ann, "one")
        say(bob, "two")
        elsewhere = [join(cluster, 2), join(cluster, 3)]
        say(ann, "three")

        cluster.power_off("a")
        elsewhere[0].emit("say", "four")
        cluster.sleep(GIVE_UP_SECONDS)
        assert come_back(cluster, away, 3) == "complete"
        cluster.restart(0)
        cluster.converged()
        say(join(cluster, 0), "five")

        texts = ["one", "two", "three", "four", "five"]
        for client in moved + elsewhere:
            expected = texts if client in moved else texts[2:]
            assert sorted(client.next("said") for _ in expected) == sorted(expected)
            assert client.count("said") == 0
            assert client.verdicts == ["complete"] * (2 if client in moved else 1)


@slow
def test_a_host_that_stays_cut_off_from_two_others_is_fenced_until_the_network_heals():
    with start(4, REPLAY, hosts=HOSTS) as cluster:
        ann, bob = join(cluster, 0), join(cluster, 2)
        say(ann, "before")
        cluster.partition([0, 1], [2, 3])
        cluster.sleep(GIVE_UP_SECONDS)
        cluster.eventually(lambda: "lost" in ann.verdicts)

        error = ann.emit_with_ack("say", "cut off")
        assert "fenced" in error["message"]
        assert error["missing"] == ["s0"]
        cy = join(cluster, 0)
        assert cy.verdicts == ["complete"]
        cy.socket.disconnect()
        say(bob, "outside")
        assert come_back(cluster, cy, 0) == "lost"
        assert bob.verdicts == ["complete"]

        cluster.heal()
        cluster.converged()
        cluster.eventually(lambda: ann.emit_with_ack("say", "healed") == "flushed")
        dee = join(cluster, 0)
        dee.socket.disconnect()
        say(ann, "after")
        assert (come_back(cluster, dee, 0), dee.next("said")) == ("complete", "after")
        cluster.eventually(lambda: bob.next("said") == "after")
