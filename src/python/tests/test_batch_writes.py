"""Clients get the same packets with and without `batch_writes`. `BATCH_SEEDS=7` or `1-30` selects the seeds."""

import datetime
import json
import os
import re
import ssl
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from default_clients import DefaultClients
from harness import DEADLINE_SECONDS, free_port, scope, serve, until
from roomcast._writes import BUSY_FLUSHES, COLLECT_SECONDS, EMPTY_TURNS, Load
from roomcast._writes.batch import PLAIN_BYTES, PLAIN_MESSAGES, Batch, Deflate, Encoder
from roomcast._writes.read_pings import STEP_BYTES
from seeds import long_count
from sizes import SMALL_THRESHOLDS, THRESHOLDS
from write_plans import RawClient, Site, emit, play, play_sizes

SLOW_SETUPS = {
    "wsproto": {"ws": "wsproto"},
    "legacy websockets": {"ws": "websockets"},
    "fastapi on uvloop": {"fastapi": True, "uvloop": True},
    "busy": {"busy": True},
    "busy on gevent": {"busy": True, "gevent": True},
    "msgpack": {"serializer": "msgpack"},
    "tls": {"tls": True},
    "tls on uvloop": {"tls": True, "uvloop": True},
    "tls on gevent": {"tls": True, "gevent": True},
}


class Servers:
    def __init__(self, setup: dict, pem: Path | None = None):
        self._ports = free_port(8)
        self.process = serve("script", "batches", env={"SETUP": json.dumps(setup), "PORTS": self._ports, **({"PEM": pem} if pem else {})})
        tls = pem and ssl.create_default_context(cafile=pem)
        if tls:
            tls.check_hostname = False
        self.site = Site(self.process.port, tls, "serializer" in setup)
        with scope():
            clients = [RawClient(self.site, name) for name in ("on-relay", "off-relay")]
            until(lambda: all(client.call("servers") == [2] for client in clients))

    def deliveries(self, server: str, path: str) -> float:
        url = f"http://127.0.0.1:{self._ports + {'on': 4, 'off': 6}[server]}/metrics"
        with urllib.request.urlopen(url, timeout=DEADLINE_SECONDS) as response:
            return float(re.search(rf'^roomcast_client_deliveries_total{{.*path="{path}".*}} (.*)$', response.read().decode(), re.M)[1])


@pytest.fixture(scope="module")
def uvicorn() -> Servers:
    return Servers({})


def self_signed(pem: Path) -> Path:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=test")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, datetime.datetime(2020, 1, 1), datetime.datetime(2120, 1, 1))
    certificate = builder.sign(key, None).public_bytes(Encoding.PEM)
    pem.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate)
    return pem


def compare(servers: Servers, seeds: int, thresholds: list[dict] = THRESHOLDS) -> None:
    default_clients = DefaultClients()

    def summary(server: str, plan: Callable, argument: object) -> list[list[tuple]]:
        with scope():
            return [[(it[:24], len(it), hash(it)) for it in packets] for packets in plan(servers.site, server, default_clients, argument)]

    first, _, last = os.environ.get("BATCH_SEEDS", f"1-{seeds}").partition("-")
    plans = {f"seed {seed}": (play, seed) for seed in range(int(first), int(last or first) + 1)}
    plans["the size thresholds"] = (play_sizes, thresholds)
    for name, plan in plans.items():
        for number, (batched, single) in enumerate(zip(summary("on", *plan), summary("off", *plan), strict=True)):
            assert batched == single, f"client {number} with {name}"
    until(lambda: all(servers.deliveries(*it) for it in [("on", "batched"), ("on", "single"), ("off", "single")]), "both paths")
    assert servers.deliveries("off", "batched") == 0
    assert "failed to write" not in servers.process.output
    assert "dropped a message" not in servers.process.output


def test_clients_get_the_same_packets_under_uvicorn(uvicorn: Servers, is_slow: bool):
    compare(uvicorn, long_count(slow=10, nightly=40) if is_slow else 2)
    assert uvicorn.process.tracebacks == []


@pytest.mark.slow
def test_clients_get_the_same_packets_under_gevent():
    compare(Servers({"gevent": True}), long_count(slow=10, nightly=40))


@pytest.mark.slow
@pytest.mark.parametrize("name", SLOW_SETUPS)
def test_clients_get_the_same_packets_in_other_setups(name: str, tmp_path: Path):
    setup = SLOW_SETUPS[name]
    compare(Servers(setup, self_signed(tmp_path / "test.pem") if "tls" in setup else None), long_count(slow=2, nightly=8), SMALL_THRESHOLDS)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["on", "off"])
@pytest.mark.parametrize("has_tls", [False, True])
def test_one_yield_to_gevent_writes_a_message(server: str, has_tls: bool, tmp_path: Path):
    servers = Servers({"gevent": True}, self_signed(tmp_path / "test.pem") if has_tls else None)
    client = RawClient(servers.site, server)
    client.begin_call("emit and block")
    client.read_until("progress")
    assert client.packets == ['42["progress"]']


def load_after(flushes: int, pause: float, duration: float = 0.01) -> tuple[Load, float]:
    """Also returns the time of the next message."""
    load = Load()
    now = 1.0
    load.on_first_message(now)
    for _ in range(flushes):
        load.on_flush(now, now + duration)
        now += duration + pause
        load.on_first_message(now)
    return load, now


@pytest.mark.parametrize(("flushes", "pause", "collects"), [(BUSY_FLUSHES, 0, False), (100, 0.04, False), (100, 0.01, True)])
def test_only_a_worker_that_keeps_writing_collects_further_turns(flushes: int, pause: float, collects: bool):
    load, now = load_after(flushes, pause)
    assert load.on_turn(now) == collects


@pytest.mark.parametrize(("flushes", "duration"), [(100, 0.001), (BUSY_FLUSHES, 0.1)])
def test_a_short_burst_is_not_collected(flushes: int, duration: float):
    load, now = load_after(flushes, 0, duration)
    assert not load.on_turn(now)


def test_a_busy_worker_stops_collecting_without_messages_at_its_limit_and_after_a_rest():
    load, now = load_after(100, 0)
    assert [load.on_turn(now) for _ in range(EMPTY_TURNS + 1)] == [True] * EMPTY_TURNS + [False]
    load, now = load_after(100, 0)
    assert not load.on_turn(now + COLLECT_SECONDS)
    load.on_first_message(now + 1)
    assert not load.on_turn(now + 1)


@pytest.mark.slow
@pytest.mark.parametrize("setup", [{}, {"uvloop": True}, {"gevent": True}], ids=str)
def test_the_backlog_limit_disconnects_only_the_client_that_does_not_read(setup: dict):
    servers = Servers({**setup, "memory": "1MiB"})
    reader, stalled = (RawClient(servers.site, "on") for _ in range(2))
    for _ in range(200):
        reader.call("play", [], [emit("news", size=700)] * 15)
    until(lambda: reader.call("connected", stalled.sid) == [False])
    assert sum("news" in packet for packet in reader.packets) == 3000


def test_middleware_sees_every_message(uvicorn: Servers):
    client = RawClient(uvicorn.site, "on", query="&observed")
    client.call("play", [], [emit(str(it)) for it in range(20)])
    received = client.packets.copy()
    assert len(received) == 21
    assert client.call("observed")[0][-21:] == received


def test_a_batch_is_compressed(uvicorn: Servers):
    client = RawClient(uvicorn.site, "on", deflate={})
    client.call("play", [], [emit(str(it), size=1000) for it in range(20)])
    assert client.wire_bytes < sum(map(len, client.packets)) / 10


@pytest.mark.slow
@pytest.mark.parametrize("setup", [{}, {"ws": "wsproto"}, {"gevent": True}], ids=str)
@pytest.mark.parametrize("via", ["on", "on-relay"])
def test_a_long_queue_is_batched_after_the_upgrade(setup: dict, via: str):
    servers = Servers(setup)
    client = RawClient(servers.site, "on", deflate={}, polls=True, auth={"roomcast": {"v": 2}})
    RawClient(servers.site, "on").call("play", [client.sid], [*(emit(f"n{it}", 0) for it in range(3000)), emit("end", 0)])
    client.upgrade(via)
    client.read_until("end")
    assert re.findall(r'42\["n(\d+)"', "".join(client.packets)) == list(map(str, range(3000)))
    if via == "on":
        until(lambda: servers.deliveries("on", "batched") > 2900)


def test_only_the_first_long_batches_on_a_free_link_are_uncompressed():
    batch = Batch([(True, b"a" * 100)] * PLAIN_MESSAGES)
    plain = batch.encode(None)
    free, congested = Encoder(Deflate(15, None)), Encoder(Deflate(15, None))
    congested.on_backpressure()
    assert sum(free.encode(batch) == plain for _ in range(100)) == PLAIN_BYTES // len(plain) + 1
    assert congested.encode(batch) != plain


def test_a_replay_client_gets_pings_between_its_batches(uvicorn: Servers):
    client = RawClient(uvicorn.site, "on", auth={"roomcast": {"v": 2}})
    for _ in range(36):
        client.call("play", [], [emit("news", form="text", size=STEP_BYTES // 8)])
    assert 3 <= client.packets.count("2") <= 5


@pytest.mark.slow
@pytest.mark.parametrize("setup", [{}, {"admin": True}, {"admin": True, "gevent": True}], ids=str)
def test_the_metric_counts_each_delivery_also_beside_the_admin_ui(setup: dict):
    servers = Servers(setup)
    clients = [RawClient(servers.site, "on") for _ in range(3)]
    clients[0].call("play", [], [emit("first"), emit("second", form="binary")])
    until(lambda: servers.deliveries("on", "batched") == 6)
    assert servers.deliveries("on", "single") == 0
