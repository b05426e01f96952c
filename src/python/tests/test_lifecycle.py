"""The state machine that decides whether a manager is a server."""

import pytest
from roomcast._lifecycle import NOWHERE, Lifecycle, Phase, Step

WEB = frozenset({"0.0.0.0:80"})
TLS = frozenset({"0.0.0.0:443"})
METRICS = frozenset({"0.0.0.0:9100"})


def serving(addresses=WEB, finds_by_address=True, **options):
    lifecycle = Lifecycle(**options)
    lifecycle.on_start()
    lifecycle.on_launch(addresses, finds_by_address)
    assert lifecycle.on_listeners(addresses) is Step.NONE
    return lifecycle


@pytest.mark.parametrize(
    "evidence", [Lifecycle.on_start, Lifecycle.on_test_client, lambda it: it.on_request(NOWHERE), lambda it: it.on_emit(True)]
)
def test_evidence_makes_a_server_until_a_stop_or_a_fork(evidence):
    for end in (Lifecycle.on_stop, Lifecycle.on_fork):
        lifecycle = Lifecycle()
        evidence(lifecycle)
        assert lifecycle.is_server
        end(lifecycle)
        lifecycle.on_emit(True)
        assert lifecycle.phase is Phase.JOB
        assert lifecycle.on_request(WEB) is Step.NONE
        assert lifecycle.is_server


def test_sockets_signals_and_other_emits_are_no_evidence():
    lifecycle = Lifecycle()
    lifecycle.on_emit(False)
    steps = [lifecycle.on_bind(WEB, True), lifecycle.on_listeners(WEB), lifecycle.on_signal(), lifecycle.on_web_server_end(NOWHERE, True)]
    assert (steps, lifecycle.phase) == ([Step.NONE] * 4, Phase.JOB)


def test_a_worker_that_a_master_has_forked_joins_at_its_first_emit():
    lifecycle = Lifecycle()
    lifecycle.on_emit(False)
    lifecycle.on_fork()
    lifecycle.on_emit(True)
    assert lifecycle.is_server


def test_the_manager_of_a_factory_that_runs_again_needs_a_request():
    lifecycle = Lifecycle()
    lifecycle.on_attach(is_repeated=True)
    lifecycle.on_emit(True)
    assert not lifecycle.is_server
    lifecycle.on_request(WEB)
    assert lifecycle.is_server


def test_a_server_moves_once_to_each_new_address():
    lifecycle = serving(NOWHERE)
    assert lifecycle.lacks_address
    assert lifecycle.on_bind(NOWHERE, is_alone=True) is Step.NONE
    assert [lifecycle.on_bind(METRICS, is_alone=False) for _ in range(2)] == [Step.MOVE, Step.NONE]
    assert not lifecycle.lacks_address
    assert lifecycle.on_bind(METRICS | WEB, is_alone=True) is Step.MOVE


def test_a_server_with_siblings_clients_or_seeds_does_not_move():
    assert serving().on_bind(WEB | METRICS, is_alone=False) is Step.NONE
    assert serving(NOWHERE, finds_by_address=False).on_bind(WEB, is_alone=True) is Step.NONE
    for fact in (Lifecycle.on_test_client, Lifecycle.on_leave, lambda it: it.on_request(WEB)):
        lifecycle = serving(NOWHERE)
        fact(lifecycle)
        assert (lifecycle.lacks_address, lifecycle.on_bind(WEB, is_alone=True)) == (False, Step.NONE)


def test_a_server_leaves_when_all_sockets_with_requests_have_closed():
    lifecycle = serving(WEB | TLS | METRICS)
    lifecycle.on_request(WEB)
    lifecycle.on_request(TLS)
    assert [lifecycle.on_listeners(it) for it in (TLS | METRICS, METRICS, NOWHERE)] == [Step.NONE, Step.LEAVE, Step.NONE]


def test_a_server_without_requests_leaves_when_all_sockets_have_closed():
    lifecycle = serving(NOWHERE)
    assert [lifecycle.on_listeners(it) for it in (NOWHERE, WEB | METRICS, METRICS, NOWHERE)] == [*[Step.NONE] * 3, Step.LEAVE]


def test_only_a_request_on_an_open_socket_restarts_a_server_that_has_left():
    lifecycle = serving()
    lifecycle.on_signal()
    assert lifecycle.on_request(WEB) is Step.NONE
    lifecycle.on_listeners(NOWHERE)
    assert [lifecycle.on_request(it) for it in (NOWHERE, WEB)] == [Step.NONE, Step.RESTART]


@pytest.mark.parametrize(
    ("requests", "remaining", "is_last", "step"),
    [
        (WEB, WEB, True, Step.NONE),
        (WEB, METRICS, False, Step.LEAVE),
        (NOWHERE, METRICS, False, Step.NONE),
        (NOWHERE, METRICS, True, Step.LEAVE),
    ],
)
def test_a_server_ends_with_its_own_web_server(requests, remaining, is_last, step):
    lifecycle = serving()
    lifecycle.on_request(requests)
    assert lifecycle.on_web_server_end(remaining, is_last) is step


def test_a_signal_counts_once_and_only_with_a_web_server():
    assert not serving(NOWHERE).awaits_signal
    lifecycle = serving()
    lifecycle.on_leave()
    assert [lifecycle.on_signal() for _ in range(2)] == [Step.LEAVE, Step.NONE]
    assert (lifecycle.phase, lifecycle.awaits_signal) == (Phase.LEAVING, False)


def test_an_application_can_choose_the_end_itself():
    lifecycle = serving(ends_with_web_server=False)
    steps = [lifecycle.on_signal(), lifecycle.on_listeners(NOWHERE), lifecycle.on_web_server_end(NOWHERE, True)]
    assert (steps, lifecycle.phase) == ([Step.NONE] * 3, Phase.SERVING)


@pytest.mark.parametrize("fact", [Lifecycle.on_start, lambda it: it.on_request(TLS), lambda it: it.on_attach(is_repeated=False)])
def test_a_stopped_server_refuses_the_requests_of_its_web_server_until_a_new_start(fact):
    lifecycle = serving()
    lifecycle.on_stop(WEB)
    assert [lifecycle.on_request(it) for it in (WEB, NOWHERE)] == [Step.REFUSE] * 2
    fact(lifecycle)
    assert (lifecycle.on_request(WEB), lifecycle.phase) == (Step.NONE, Phase.SERVING)
