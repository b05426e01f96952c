"""The README's example keeps its batches beside Sentry, the Admin UI and OpenTelemetry, or says why not."""

import json
import time

import pytest
from harness import JsClient, js_clients, until
from linked import Worker, cluster_variables
from roomcast._writes.slow_paths import WINDOW_SECONDS

pytestmark = pytest.mark.slow
WARNING = "busy rooms are not batched"


def workers(*tools: str) -> list[Worker]:
    variables = cluster_variables(len(tools))
    first, *others = (Worker("uvicorn", "production:app", TOOLS=it, **env) for it, env in zip(tools, variables, strict=True))
    for other in others:
        first.wait_for_link(other)
    return [first, *others]


def chat(clients: list[JsClient], count: int) -> list[str]:
    texts = [f"wörd {number}" for number in range(count)]
    for client in clients:
        client.events.clear()
    for text in texts:
        clients[0].emit("say", text)
    until(lambda: all(len(client.received("said")) >= count for client in clients), lambda: clients)
    assert [client.received("said") for client in clients] == [texts] * len(clients)
    return texts


def test_the_example_is_batched_beside_the_usual_tools() -> None:
    owner, relay = workers("sentry admin otel", "sentry admin otel")
    clients = owner.default_clients(5) + owner.default_clients(5, via=relay)
    clients[0].call("figures")
    texts = chat(clients, 200)
    clients[0].call("figures")
    figures = clients[0].call("last figures")
    # The first packet is the acknowledgement of `figures`.
    packets = ["431[]", *[f'42["said",{json.dumps(text)}]' for text in texts] * len(clients)]
    assert sum(it["count"] for it in figures if it["type"] == "packetsOut") == len(packets)
    assert sum(it["count"] for it in figures if it["type"] == "bytesOut") == sum(map(len, packets))
    for worker in (owner, relay):
        until(lambda worker=worker: sum(worker.deliveries().values()) == 1000, worker.deliveries)
        assert worker.deliveries()["batched"] > 900
        assert WARNING not in worker.server.output
        assert worker.server.tracebacks == []


@pytest.mark.parametrize(
    ("tools", "reason"),
    [
        (["sentry observer"], "because production wraps the `send` of WebSockets"),
        (["", "otel spans"], "because opentelemetry.instrumentation.asgi wraps the `send` of WebSockets: pass exclude_spans"),
    ],
    ids=["direct", "forwarded"],
)
def test_an_observer_on_the_last_hop_sees_every_packet_and_is_named_once(tools: list[str], reason: str) -> None:
    started = workers(*tools)
    owner, last_hop = started[0], started[-1]
    clients = owner.default_clients(4, via=last_hop)
    said: list[str] = []
    until(lambda: said.extend(chat(clients, 500)) or reason in last_hop.server.output, lambda: last_hop.server.output)
    until(lambda: last_hop.deliveries() == {"batched": 0, "single": 4 * len(said)}, last_hop.deliveries)
    assert reason in last_hop.page("/status")
    assert sum(worker.server.output.count(WARNING) for worker in started) == 1
    if last_hop is owner:
        assert int(owner.server.get("/observed")) == 4 * len(said)
    else:
        assert owner.deliveries() == {"batched": 0, "single": 0}
        assert int(last_hop.server.get("/traces")) == len(clients)


@pytest.mark.parametrize(("tools", "clients", "messages"), [("observer", 60, 15), ("observer unbatched", 4, 1000)])
def test_a_quiet_room_and_batch_writes_false_cause_no_warning(tools: str, clients: int, messages: int) -> None:
    [worker] = workers(tools)
    chat(js_clients(worker.server.url, clients), messages)
    time.sleep(2 * WINDOW_SECONDS)
    assert WARNING not in worker.server.output + worker.page("/status")
