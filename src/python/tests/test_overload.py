"""A job's burst waits, and an overflow costs only the rooms that have lost something."""

import contextlib
import time

import pytest
from features import Cluster, verdicts
from harness import python, until

pytestmark = pytest.mark.slow


def run_job(cluster, count, call):
    source = f"""
import roomcast
job = roomcast.Manager(write_only=True, auto_flush=False)
for number in range({count}):
    job.{call}
job.flush(60)
print("flushed")"""
    python("-c", source, env=cluster.env).wait_for("flushed\n")


@contextlib.contextmanager
def blocked(server, folder):
    (file := folder / "blocked").touch()
    server.control.emit("do", "block", str(file))
    server.wait_for("blocked\n")
    yield
    file.unlink()


def lost(server):
    return sum(event["messages"] for event in server.do("get", "cluster") if (event["type"], event["server"]) == ("lost", server.id))


def test_a_burst_beyond_the_budget_of_a_server_arrives():
    cluster = Cluster("asgi")
    client = cluster.client(cluster.servers[0], auth={"join": ["user:0"]})
    run_job(cluster, 3000, "emit('large', (number, 'x' * 50_000), to=f'user:{number % 100}')")
    until(lambda: client.received("large") == list(range(0, 3000, 100)))


def test_an_overflow_is_reported_once_and_only_in_its_room(tmp_path):
    cluster = Cluster("asgi", ROOMCAST_QUEUE_BYTES="1MiB")
    [server] = cluster.servers
    page = cluster.client(server, replay=True)
    assert page.call("do", "rejoin", "me", ["busy", "quiet"]) == {"reason": None}
    with blocked(server, tmp_path):
        run_job(cluster, 40, "emit('large', (number, 'x' * 50_000), to='busy')")
    server.do("say", "quiet", ["end"])
    until(lambda: page.received("said"))
    assert [verdicts(page, room) for room in ("busy", "quiet", None)] == [[None, "unkept"], [None], [None]]


@pytest.mark.parametrize("is_off", [False, True])
def test_clients_without_replay_reconnect_after_a_loss_unless_a_setting_keeps_them(tmp_path, is_off):
    cluster = Cluster("asgi", ROOMCAST_QUEUE_BYTES="1MiB", ROOMCAST_RECONNECT_ON_LOSS=str(not is_off))
    [server] = cluster.servers
    client = cluster.client(server, reconnection=True, auth={"join": ["busy"]})
    page = cluster.client(server, replay=True)
    server.do("exempt_from_rebalancing", "me")
    with blocked(server, tmp_path):
        run_job(cluster, 40, "emit('large', (number, 'x' * 50_000), to='busy')")
    if is_off:
        until(lambda: lost(server) > 0)
        time.sleep(2)
    else:
        until(lambda: client.connects == 2)
    assert [len(it.disconnects) for it in (client, page, server.control)] == [0 if is_off else 1, 0, 0]


@pytest.mark.parametrize(("count", "size", "dropped"), [(17_000, 1, 0), (30, 100_000, 10)])
def test_server_events_are_limited_by_their_bytes(tmp_path, count, size, dropped):
    cluster = Cluster("asgi", ROOMCAST_QUEUE_BYTES="2MiB")
    [server] = cluster.servers
    with blocked(server, tmp_path):
        run_job(cluster, count, f"emit_to_servers('part', [number, 'x' * {size}])")
    until(lambda: lost(server) == dropped and server.do("get", "parts") == list(range(count - dropped)))
    if dropped:
        server.wait_for("dropped server events")
