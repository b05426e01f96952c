"""Idle clients of a Python server get every volatile message from Node.js, in order with the others."""

import json

import pytest
from harness import APPS, Process, until
from linked import Worker, cluster_variables

pytestmark = pytest.mark.slow
TICKS = 4


@pytest.mark.parametrize("source", ["server", "emitter"])
def test_each_room_gets_every_state_and_none_after_the_end(source: str) -> None:
    own, foreign = cluster_variables(2)
    clients = Worker("uvicorn", "tokens:app", MODE="asgi", **own).default_clients(500)
    rooms = [f"game-{number}" for number in range(len(clients))]
    for result in [client.begin_call("join", room) for client, room in zip(clients, rooms, strict=True)]:
        result()
    game = Process("node", APPS / "game.mjs", source, env=foreign)

    def send(count: int, **fields: str | None) -> None:
        game.write_line(json.dumps({"rooms": rooms[:count], **fields}))

    def wait_for(count: int, event: str, times: int = 1) -> None:
        until(lambda: all(len(client.received(event)) >= times for client in clients[:count]), lambda: (count, event, game.output))

    until(lambda: send(1, event="linked") or clients[0].events, lambda: game.output)
    send(len(rooms), event="start")
    wait_for(len(rooms), "start")
    for count, size in [(500, 100), (500, 2000), (60, 20_000), (20, 100_000)]:
        for client in clients:
            client.events.clear()
        states = [str(tick) * size for tick in range(TICKS)]
        for tick, state in enumerate(states, 1):
            send(count, state=state, event="over" if tick == TICKS else None)
            wait_for(count, "state", tick)
        wait_for(count, "over")
        expected = [*(("state", [state]) for state in states), ("over", [])]
        assert [client for client in clients[:count] if client.events != expected] == []
