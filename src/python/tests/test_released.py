"""Programs for the newest release keep working. The files in `released` change only after a release: what they use is promised to users."""

import asyncio
import json
import sys
from unittest import mock

import pytest
import signatures
from harness import free_port, python, serve, until
from released_programs import RELEASED, TODAY, check_client, check_job, environment, start_chat
from roomcast._forwarding.passing import Passing
from roomcast._web import move_uvicorn

needs_hosts = pytest.mark.skipif(sys.platform != "linux", reason="the loopback addresses of Linux")


@pytest.fixture(scope="module")
def chat():
    return start_chat(("asyncio", TODAY))


def test_the_api_is_compatible():
    assert list(signatures.incompatibilities((RELEASED / "api.txt").read_text(), signatures.describe())) == []


@pytest.mark.parametrize(
    ("kind", "parameters", "is_compatible"),
    [
        ("def", "(a, b=1, *, c=2, **others)", True),
        ("def", "(a=0, b=1, c=2, d=3, *, e=<object>, **rest)", True),
        ("async def", "(a, b=1, *, c=2, **others)", False),
        ("def", "(a, *, c=2, **others)", False),
        ("def", "(renamed, b=1, *, c=2, **others)", False),
        ("def", "(a, new=0, b=1, *, c=2, **others)", False),
        ("def", "(a, /, b=1, *, c=2, **others)", False),
        ("def", "(a, *, b=1, c=2, **others)", False),
        ("def", "(a, b, *, c=2, **others)", False),
        ("def", "(a, b=1, *, c=3, **others)", False),
        ("def", "(a, b=1, *, c=2, required, **others)", False),
        ("def", "(a, b=1, *, c=2)", False),
    ],
)
def test_only_additions_to_a_signature_are_compatible(kind, parameters, is_compatible):
    problems = list(signatures.incompatibilities("def roomcast.f(a, b=1, *, c=2, **others)", {"roomcast.f": (kind, parameters)}))
    assert (problems == []) == is_compatible, problems


@pytest.mark.parametrize("api", [{}, {"roomcast.LostError": ("class", "(builtins.Exception)")}])
def test_a_removed_name_or_base_is_incompatible(api):
    assert list(signatures.incompatibilities("class roomcast.LostError(builtins.Exception, roomcast.Error)", api))


@pytest.mark.parametrize(
    "selected",
    [
        "features",
        pytest.param("faults", marks=pytest.mark.slow),
        pytest.param("posts", marks=pytest.mark.slow),
        pytest.param("host", marks=[pytest.mark.slow, needs_hosts]),
    ],
)
def test_servers_and_their_tests_pass(selected):
    options = ["-p", "roomcast.testing.plugin", "-p", "no:cacheprovider", "--noconftest", "--tb=short", "-k", selected]
    tests = python("-m", "pytest", RELEASED / "kit.py", *options, env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD=1))
    until(lambda: not tests.is_running(), "the end of pytest", timeout=300)
    assert tests.wait() == 0
    assert "2 passed" in tests.output


@pytest.mark.slow
def test_a_program_with_all_settings_starts_and_stops_its_managers_and_runs_the_command():
    assert python("-m", "settings", env=environment(PORT=free_port(3))).wait() == 0


@pytest.mark.slow
def test_a_program_runs_two_clusters_with_failure_domains():
    assert python("-m", "domains", env=environment(PORT=free_port(4))).wait() == 0


@pytest.mark.parametrize("program", ["job_threads", "job_asyncio"])
def test_a_job_emits_and_flushes(chat, program):
    check_job(program, TODAY, chat)


@pytest.mark.parametrize("program", ["client_threads", "client_asyncio"])
def test_a_python_client_gets_replay_and_presence(chat, program):
    check_client(program, TODAY, chat[0], chat[0])


@pytest.mark.parametrize("program", ["first_emit_flask", "first_emit_aiohttp"])
def test_a_server_joins_the_cluster_at_its_first_emit(chat, program):
    server = serve("script", program, env=environment(ROOMCAST_CLUSTER="chat"))
    # An emitter would list no members.
    assert json.loads(server.get(f"/say/{program}"))[0] == "live"
    until(lambda: program in chat[0].client.received("said"), lambda: chat[0].client.events)


def test_a_passed_websocket_is_described_as_released(monkeypatch):
    """During a reload, a worker of another version reads this description."""
    recorded = json.loads((RELEASED / "passed.json").read_text())
    protocol = mock.Mock(**{"transport.is_closing.return_value": False})
    protocol.transport.get_extra_info = {"socket": mock.Mock(getsockname=lambda: ("10.0.0.7", 80))}.get
    protocol.request_headers.raw_items.return_value = [("sec-websocket-version", "13")]
    monkeypatch.setattr(move_uvicorn, "is_defined_in", lambda _, module: module == move_uvicorn.PROTOCOLS)
    monkeypatch.setattr(move_uvicorn, "behind_known_wrappers", lambda *_: mock.Mock(__self__=protocol))
    node = mock.Mock(handlers={})
    send = node.native.passing().send
    send.return_value = False
    scope = {"http_version": "1.1", **move_uvicorn._decode_scope(recorded["details"]["scope"])}
    environ = {**recorded["environ"], "asgi.scope": scope, "asgi.receive": None, "asgi.send": None}
    asyncio.run(Passing(node, mock.Mock(is_async=True), None, None).send("ann", environ))
    _, port, _, text = send.call_args.args
    assert (port, json.loads(text)) == (recorded["port"], recorded)
