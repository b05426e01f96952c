"""Between a server and its official clients, on networks with delays: each client has every message once and in order, or is told.

The scenes and their check are in `last_hop`. `LAST_HOP_SEEDS=7` or `LAST_HOP_SEEDS=1-30` selects the seeds of the slow test.
"""

import json
import os
import re

import pytest
from harness import CONTRACT, Process
from languages import SECRET, SERVERS, needs_rust, start_servers, start_workers
from pinned_ports import metric
from seeds import long_count

pytestmark = needs_rust
QUICK = ["Rust", "Node.js", "asyncio"]
# A replay, a forwarded one, a live burst without `keepUp`, and a failed upgrade. None of them waits for a timeout.
QUICK_SEEDS = [3, 7, 12, 25]


def play(scenes, forwarders=QUICK, **variables):
    """Returns the results of the scenes that have failed."""
    names = list(dict.fromkeys([*forwarders, *(scene["owner"] for scene in scenes)]))
    servers = dict(zip(names, start_servers(*names, **variables), strict=True))
    return play_on(servers, scenes, forwarders)


def play_on(servers: dict[str, Process], scenes: list[dict], forwarders: list[str]) -> list[dict]:
    seeds = ",".join(re.search(r"listen=(\S+)", server.output)[1] for server in servers.values())
    script = {"addresses": {name: server.address for name, server in servers.items()}, "forwarders": forwarders, "scenes": scenes}
    player = Process("node", CONTRACT / "last_hop/play.mjs", json.dumps(script), env={"ROOMCAST_SECRET": SECRET, "ROOMCAST_SEEDS": seeds})
    # Each scene has its own deadline.
    player.popen.wait()
    assert player.wait() == 0
    results = [json.loads(line) for line in player.lines if line.startswith('{"owner":')]
    assert len(results) == len(scenes)
    print(player.output)
    return [result for result in results if "problem" in result]


def play_seeds(owners, seeds):
    # All scenes share one replay log, and together would overfill it.
    results = play([{"owner": owner, "seed": seed} for owner in owners for seed in seeds], ROOMCAST_MISSED_MEMORY_BYTES="1GiB")
    fail_for(results, "many_seeds")


def fail_for(results: list[dict], test: str) -> None:
    failures = [
        f"{result['owner']}, seed {result['seed']}: {result['problem']}\n  {result}\n"
        f"  ROOMCAST_SLOW=1 LAST_HOP_SEEDS={result['seed']} cluster-tests/scripts/test-python.sh"
        f" test_last_hop.py -k '{test} and {result['owner']}'"
        for result in results
    ]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


def long_seeds() -> range:
    first, _, last = os.environ.get("LAST_HOP_SEEDS", f"1-{long_count(slow=20, nightly=200)}").partition("-")
    return range(int(first), int(last or first) + 1)


def test_a_few_seeds():
    play_seeds(QUICK, QUICK_SEEDS)


@pytest.mark.slow
@pytest.mark.parametrize("owner", SERVERS)
def test_many_seeds(owner):
    play_seeds([owner], long_seeds())


@pytest.mark.slow
@pytest.mark.parametrize("owner", [name for name in SERVERS if name != "Rust"])
def test_passed_connections(owner: str) -> None:
    workers = dict(zip([owner, "sibling"], start_workers(owner, ROOMCAST_MISSED_MEMORY_BYTES="1GiB"), strict=True))
    seeds = long_seeds()
    fail_for(play_on(workers, [{"owner": owner, "seed": seed, "forwarder": "sibling"} for seed in seeds], []), "passed")
    # The upgrades of a few seeds never reach a server.
    assert metric(workers["sibling"].admin, "passed_websockets_total") >= len(seeds) // 2


@pytest.mark.slow
@pytest.mark.parametrize("owner", SERVERS)
def test_a_slow_replay_outlasts_the_ping_timeout(owner):
    """The replay takes 15 s. It overfills the queue of a Rust server, but fits into the system's buffers, where a ping would wait."""
    forwarder = "asyncio" if owner == "Node.js" else "Node.js"
    plan = {"hasKeepUp": True, "count": 6000, "missed": 6000, "meanBytes": 500, "roundTripMs": 40, "bytesPerSecond": 200_000}
    routes = [{"transports": ["polling"]}, {"transports": ["websocket"]}, {}, {"forwarder": forwarder}]
    scenes = [{"owner": owner, "plan": plan | route} for route in routes]
    assert play(scenes, [forwarder], PING_INTERVAL_MS=1000, PING_TIMEOUT_MS=5000) == []


@pytest.mark.slow
@pytest.mark.parametrize("owner", QUICK)
def test_a_ping_that_is_due_during_an_upgrade_disconnects_nobody(owner):
    """The last poll of a replay prolongs the upgrade by more than 2 s, so one of these overlaps the ping after 8 s."""
    plan = {"hasKeepUp": True, "count": 600, "missed": 600, "meanBytes": 3000, "roundTripMs": 40, "bytesPerSecond": 100_000}
    scenes = [{"owner": owner, "plan": plan | {"setupMs": setup_ms}} for setup_ms in (4500, 5500, 6500)]
    assert play(scenes, [], PING_INTERVAL_MS=8000, PING_TIMEOUT_MS=8000) == []


@pytest.mark.slow
def test_a_replay_that_just_fills_the_buffer_of_a_rust_server_gets_its_verdict():
    plan = {"hasKeepUp": True, "meanBytes": 4, "roundTripMs": 1500, "transports": ["polling"]}
    scenes = [{"owner": "Rust", "plan": plan | {"count": count, "missed": count}} for count in range(4080, 4091)]
    assert play(scenes, [], ROOMCAST_MISSED_MEMORY_BYTES="1GiB") == []
