"""The default backlog limit spares a client that keeps reading. It does not spare others, and a limit that the user has set is hard."""

import time

import pytest
from harness import WebServer, until
from web_servers import PinnedClient, link_to, start

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("name", ["uvicorn", "threads-preload"]),
    pytest.mark.parametrize("transport", ["websocket", "polling"]),
    pytest.mark.parametrize("is_forwarded", [False, True], ids=["direct", "forwarded"]),
]
LIMIT_BYTES = 64 << 20
PART_BYTES = 512 << 10
PARTS = 170
# Longer than a client counts as reading without progress.
SLOW_SECONDS = 8


def connect(name: str, transport: str, is_forwarded: bool, count: int, **options: int) -> tuple[WebServer, list[PinnedClient]]:
    server = start(name, workers=2, env={"ROOMCAST_PASS_WEBSOCKETS": "false"}, **options)
    return server, [PinnedClient(server, server.pids[0], server.pids[is_forwarded], transport) for _ in range(count)]


def test_only_the_client_that_does_not_read_is_disconnected(name: str, transport: str, is_forwarded: bool) -> None:
    server, [reader, stalled] = connect(name, transport, is_forwarded, 2)
    link = link_to(server, server.pids[0])
    sizes = []
    for part in range(PARTS):
        link.ask("fill", PART_BYTES)
        if part % 20 == 0:
            sizes.append(len(reader.said()))
    slow_until = time.monotonic() + SLOW_SECONDS
    while time.monotonic() < slow_until or f"disconnected {stalled.sid}" not in server.output:
        # Each message makes the server check its limit.
        link.ask("say", "tick")
        sizes.append(len(reader.said()))
        time.sleep(0.3)
    sizes += [len(reader.said()) for _ in range(PARTS - len(sizes))]
    assert sizes == [PART_BYTES] * PARTS
    assert f"disconnected {reader.sid}" not in server.output


def test_a_limit_of_the_user_is_hard(name: str, transport: str, is_forwarded: bool) -> None:
    server, [reader] = connect(name, transport, is_forwarded, 1, client_memory_bytes=LIMIT_BYTES)
    link = link_to(server, server.pids[0])
    for part in range(PARTS):
        link.ask("fill", PART_BYTES)
        if part % 20 == 0 and part * PART_BYTES < LIMIT_BYTES:
            reader.said()
    until(lambda: f"disconnected {reader.sid}" in server.output, "the eviction")
