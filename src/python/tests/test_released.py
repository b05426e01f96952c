"""Programs for a release keep working. The files in `released` are never edited: a later release adds a folder of its own."""

import json
import sys

import pytest
import signatures
from harness import free_port, python, serve, until
from released_programs import RELEASED, TODAY, check_client, check_job, environment, start_chat

needs_hosts = pytest.mark.skipif(sys.platform != "linux", reason="the loopback addresses of Linux")


@pytest.fixture(scope="module")
def chat():
    return start_chat(("asyncio", TODAY))


@pytest.mark.parametrize("recorded", sorted(RELEASED.glob("*/api.txt")), ids=lambda path: path.parent.name)
def test_the_api_is_compatible(recorded):
    assert list(signatures.incompatibilities(recorded.read_text(), signatures.describe())) == []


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
    ("file", "selected"),
    [
        ("v0_4_0/kit.py", "features"),
        pytest.param("v0_4_0/kit.py", "faults", marks=pytest.mark.slow),
        pytest.param("v0_5_0/posts_kit.py", "posts", marks=pytest.mark.slow),
        pytest.param("v0_6_0/hosts_kit.py", "host", marks=[pytest.mark.slow, needs_hosts]),
    ],
)
def test_servers_and_their_tests_pass(file, selected):
    options = ["-p", "roomcast.testing.plugin", "-p", "no:cacheprovider", "--noconftest", "--tb=short", "-k", selected]
    tests = python("-m", "pytest", RELEASED / file, *options, env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD=1))
    until(lambda: not tests.is_running(), "the end of pytest", timeout=300)
    assert tests.wait() == 0
    assert "2 passed" in tests.output


@pytest.mark.slow
def test_a_program_with_all_settings_starts_and_stops_its_managers_and_runs_the_command():
    assert python("-m", "settings", env=environment(PORT=free_port(3))).wait() == 0


@pytest.mark.slow
def test_a_program_runs_two_clusters_with_failure_domains():
    assert python("-m", "domains_settings", env=environment(PORT=free_port(4))).wait() == 0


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
