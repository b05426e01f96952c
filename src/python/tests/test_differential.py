"""Two workers with roomcast give the same results as one with python-socketio's default manager."""

import copy

import pytest
from default_clients import DefaultClients
from differential import ROUTES, Case, Client, SizesCase, play
from harness import WebServer, at_end, cluster_name, free_port, serve
from pinned_ports import metric, pinned_ports
from puppets import MODES
from seeds import long_count
from sizes import ENVELOPE_BYTES, UPLOAD_BYTES
from socketio.packet import ACK, EVENT, Packet
from web_servers import find_workers, slow


@pytest.fixture(scope="module")
def default_clients():
    return DefaultClients()


@pytest.fixture(scope="module", params=["asgi", *slow("threading", "gevent", *(f"{mode}-passed" for mode in MODES))])
def servers(request):
    """One with the default manager, and two workers."""
    mode, _, passed = request.param.partition("-")
    kind, _, *args = MODES[mode]
    if passed:
        return [serve(kind, "differential_app:app", *args, env={"MODE": mode}), *share_a_port(mode)]
    settings = [{}, *[{"ROOMCAST_CLUSTER": cluster_name(mode)}] * 2]
    servers = [serve(kind, "differential_app:app", *args, env={"MODE": mode, **env}, wait=False) for env in settings]
    return [server.wait_until_listening() for server in servers]


def share_a_port(mode: str) -> list[WebServer]:
    """One web server, as seen through the pinned port of each of its two workers."""
    kind, _, *args = MODES[mode]
    status = f"127.0.0.1:{free_port()}"
    env = {"MODE": mode, "ROOMCAST_CLUSTER": cluster_name(f"{mode}-passed"), "ROOMCAST_STATUS": status}
    server = serve(kind, "differential_app:app", *args, workers=2, env=env)
    workers = [copy.copy(server), copy.copy(server)]
    for worker, port in zip(workers, pinned_ports(server.port, sorted(find_workers(server, 2))), strict=True):
        worker.port, worker.url, worker.status = port, f"http://127.0.0.1:{port}", status
    return workers


def compare(case, servers, default_clients, label):
    """Returns the number of events."""
    alone, *workers = servers
    events = 0
    for expected, found in zip(play(case, [alone, alone], default_clients), play(case, workers, default_clients), strict=True):
        assert found == expected, label
        events += sum(map(len, expected[-1])) if len(expected) > 1 else 0
    assert [text for server in workers for text in server.tracebacks] == []
    return events


def test_clients_and_handlers_see_no_difference(servers, default_clients, is_slow):
    count = long_count(slow=20, nightly=200) if is_slow else 6
    assert sum(compare(Case(seed), servers, default_clients, f"seed {seed}") for seed in range(count)) > 5 * count
    if status := getattr(servers[1], "status", None):
        assert metric(status, "passed_websockets_total") >= count * sum(owner != via for owner, via in ROUTES)


def test_messages_on_both_sides_of_each_size_threshold_arrive_alike(servers, default_clients):
    case = SizesCase()
    assert compare(case, servers, default_clients, "sizes") >= 2 * len(case.steps)


# The id of the acknowledgement adds one byte to the text.
@pytest.mark.parametrize(("unit", "largest"), [("x", UPLOAD_BYTES - ENVELOPE_BYTES - 1), (b"x", UPLOAD_BYTES)], ids=["text", "binary"])
def test_a_forwarded_client_has_the_same_upload_limit_as_a_sticky_one(servers, default_clients, unit, largest):
    alone, *workers = servers
    for owner, via in [(alone, alone), workers]:
        client = Client("uploader", owner, via, default_clients)
        at_end(client.socket.close)
        client.send(Packet(EVENT, ["sized", unit * largest], "/", 1))
        assert (client.read(), client.result) == (ACK, largest)
        client.send(Packet(EVENT, ["sized", unit * (largest + 1)], "/", 2))
        with pytest.raises(ConnectionError):
            client.read()
