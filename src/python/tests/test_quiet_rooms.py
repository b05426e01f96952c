"""An emit to a quiet room reaches its clients although the worker blocks right after it."""

import time
from pathlib import Path

import pytest
from harness import JsClient, js_clients, until
from linked import Worker, cluster_variables
from roomcast._writes.quiet import BUDGET_SECONDS, BUDGET_SHARE, BURST_EMITS, Budget, Rates

COMMANDS = {
    "uvicorn": ("uvicorn", "tokens:app"),
    "hypercorn": ("hypercorn", "tokens:app"),
    "gevent": ("gunicorn", "tokens:app", "-kgevent", "--keep-alive=120"),
}


@pytest.fixture(scope="module", params=COMMANDS)
def pair(request: pytest.FixtureRequest) -> tuple[Worker, Worker]:
    mode = "gevent" if request.param == "gevent" else "asgi"
    owner, relay = (Worker(*COMMANDS[request.param], MODE=mode, YIELDS="1", **env) for env in cluster_variables(2))
    owner.wait_for_link(relay)
    return owner, relay


def ask(client: JsClient, folder: Path, count: int, size: int) -> list[Path]:
    files = [folder / str(number) for number in range(count)]
    client.emit("answer", list(map(str, files)), size)
    return files


@pytest.mark.slow
@pytest.mark.parametrize("route", [0, 1], ids=["direct", "forwarded"])
@pytest.mark.parametrize("size", [10, 70_000])
def test_a_websocket_gets_each_token_while_the_worker_blocks(pair: tuple[Worker, Worker], route: int, size: int, tmp_path: Path) -> None:
    [client] = pair[0].default_clients(1, via=pair[route])
    for number, file in enumerate(ask(client, tmp_path, 5, size)):
        until(lambda number=number: len(client.received("token")) > number, lambda: client)
        file.touch()


@pytest.mark.slow
@pytest.mark.parametrize("route", [0, 1], ids=["direct", "forwarded"])
def test_polls_get_tokens_while_the_worker_blocks(pair: tuple[Worker, Worker], route: int, tmp_path: Path) -> None:
    [client] = js_clients(pair[0].server.url, transports=["polling"])
    client.poll_at(pair[route].server.port)
    counts = set()
    # A token that precedes the client's next poll leaves with a later token.
    for file in ask(client, tmp_path, 200, 10):
        if len(counts) < 6:
            time.sleep(0.2)
            counts.add(len(client.received("token")))
        file.touch()
    assert len(counts) == 6
    until(lambda: len(client.received("token")) == 200)


@pytest.mark.slow
def test_emits_to_one_room_return_in_their_order(pair: tuple[Worker, Worker]) -> None:
    for transport in ("polling", "websocket"):
        [client] = js_clients(pair[0].server.url, transports=[transport])
        assert client.call("race", 300) == list(range(300))


@pytest.mark.slow
def test_by_default_a_gevent_emit_is_written_and_lets_no_other_greenlet_run(tmp_path: Path) -> None:
    worker = Worker(*COMMANDS["gevent"], MODE="gevent", **cluster_variables(1)[0])
    [client] = worker.default_clients(1, via=worker)
    [file] = ask(client, tmp_path, 1, 10)
    until(lambda: client.received("token"))
    file.touch()
    [polling] = js_clients(worker.server.url, transports=["polling"])
    assert polling.call("switches") == 0


def test_a_room_is_quiet_until_it_exceeds_a_burst_and_again_after_a_rest() -> None:
    rates = Rates()
    assert sum(rates.on_emit("busy", number / 10_000) for number in range(10_000)) == BURST_EMITS + 1
    assert all(rates.on_emit("quiet", number / 50) for number in range(100))
    assert rates.on_emit("busy", 1.2)


def test_early_writes_take_only_their_share_of_the_time() -> None:
    budget, spent = Budget(), 0.0
    for now in (number / 1000 for number in range(10_000)):
        if budget.is_left(now):
            budget.spend(0.001, now)
            spent += 0.001
    assert spent == pytest.approx(10 * BUDGET_SHARE + BUDGET_SECONDS, abs=0.002)
