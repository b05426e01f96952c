"""Two workers with roomcast give the same results as one with python-socketio's default manager."""

import pytest
from differential import Case, play
from harness import cluster_name, serve
from puppets import MODES


@pytest.mark.parametrize("mode", ["asgi", *(pytest.param(mode, marks=pytest.mark.slow) for mode in ["threading", "gevent"])])
def test_clients_and_handlers_see_no_difference(mode, is_slow):
    kind, _, *args = MODES[mode]
    settings = [{}, *[{"ROOMCAST_CLUSTER": cluster_name(mode)}] * 2]
    servers = [serve(kind, "differential_app:app", *args, env={"MODE": mode, **env}, wait=False) for env in settings]
    alone, *workers = [server.wait_until_listening() for server in servers]
    events = 0
    for seed in range(200 if is_slow else 12):
        case = Case(seed)
        for expected, found in zip(play(case, [alone, alone]), play(case, workers), strict=True):
            assert found == expected, f"seed {seed}"
            events += sum(map(len, expected[-1])) if len(expected) > 1 else 0
    assert events > 5 * seed
    assert [text for server in workers for text in server.tracebacks] == []
