"""An application is one cluster, and two never mix, whatever the project's layout."""

import contextlib
import http.client
import json
import os
import re
import signal
import urllib.request

import pytest
from harness import DEADLINE_SECONDS, cluster_name, free_port, js_clients, python, serve, until
from web_servers import GUNICORN, UVICORN, PinnedClient, ask, complaints, find_workers, launch, slow, start


def start_factory(**env):
    server = serve("gunicorn", "layouts.factory:app", *GUNICORN, "--threads=20", workers=2, env=env)
    server.pids = sorted(find_workers(server, 2))
    return server


def test_a_server_that_starts_before_the_bind_joins_its_siblings_and_keeps_its_watches():
    first = serve("script", "layouts.early_start")
    js_clients(first.url, transports=["websocket"])
    second = serve("script", "layouts.early_start", port=first.port)
    second.wait_for("counted 1")
    second.wait_for("came")
    first.wait_for("join " + re.search(r"started as (\S+)", second.output)[1])
    second.wait_for("1 emits or queries from before the web server had its address have missed the other workers")
    js_clients(first.url, transports=["websocket"])
    for server in (first, second):
        server.wait_for("counted 2")
        assert server.tracebacks == []
    assert "missed" not in first.output


@pytest.mark.parametrize("env", [{}, pytest.param({"TWICE": 1}, marks=pytest.mark.slow)])
def test_a_factory_that_runs_again_reaches_the_clients_and_adds_no_server(env):
    server = start_factory(**env)
    clients = [PinnedClient(server, pid, pid, "websocket") for pid in server.pids]
    for action in ("say", "again", "say", "again"):
        members = ask(server, server.pids[0], action, action)["members"]
        assert [client.said() for client in clients] == [action] * 2
    assert len(members) == (4 if env else 2)
    assert complaints(server) == []


@pytest.mark.usefixtures("trunk")
def test_tenants_that_are_created_later_stay_apart_and_say_so():
    server = start_factory()
    client = PinnedClient(server, *server.pids, "websocket")
    for pid, tenant in zip(server.pids, ["shop", "blog"], strict=True):
        assert len(ask(server, pid, "tenant", tenant)["members"]) == 1
    ask(server, server.pids[1], "say", "last")
    assert client.said() == "last"
    server.wait_for("give it a `cluster` name, or create it during the startup", 2)


@pytest.mark.parametrize("build", ["call", *slow("pool", "import", "named")])
def test_tenants_of_a_dispatcher_never_mix(build):
    server = serve("gunicorn", "layouts.tenants:app", *GUNICORN, "--threads=10", workers=2, env={"BUILD": build})
    one, other = find_workers(server, 2)
    members = [ask(server, pid, "open", name)["members"] for pid, name in [(one, "shop"), (other, "blog"), (one, "blog"), (other, "shop")]]
    if build in ("import", "named"):
        assert (members, "`cluster` name" in server.output) == ([1, 1, 2, 2], False)
    else:
        assert members == [1] * 4
        server.wait_for("give it a `cluster` name", 2)


@pytest.fixture
def lazy():
    """Not shared: the applications of all layouts would be 42 servers, whose idle work starves a debug build on a busy machine."""
    server = serve("gunicorn", "layouts.lazy:app", *GUNICORN, "--threads=20", workers=2)
    server.pids = sorted(find_workers(server, 2))
    return server


def visit(server, pid, layout, tenant):
    return PinnedClient(server, pid, pid, "polling", {"X-Layout": layout, "X-Tenant": tenant})


@pytest.mark.parametrize("layout", ["global", "flask", *slow("thread", "started", "slot", "class", "closure", "bounded", "unbounded")])
def test_the_only_application_of_a_lazy_factory_joins_its_siblings_and_says_so(lazy, layout):
    clients = [visit(lazy, pid, layout, "shop") for pid in lazy.pids]
    assert clients[1].call("members") == 2
    clients[1].send('42["say","across"]')
    assert clients[0].said() == "across"
    lazy.wait_for("joins those that other workers hold in the same way", 2)
    assert "WARNING" not in lazy.output


@pytest.mark.parametrize("layout", ["dict", "variables", *slow("class_dict", "hidden", "by_name", "late")])
def test_tenants_stay_apart_although_a_variable_holds_each(lazy, layout):
    one, other = lazy.pids
    clients = [visit(lazy, pid, layout, tenant) for pid, tenant in [(one, "shop"), (other, "blog"), (one, "blog"), (other, "shop")]]
    clients[0].send('42["say","for the shop"]')
    assert clients[0].said() == "for the shop"
    # A server that has moved away can stay listed for a moment.
    until(lambda: [client.call("members") for client in clients] == [1] * 4)
    clients[1].send('42["say","for the blog"]')
    assert clients[1].said() == "for the blog"


@pytest.fixture(scope="module")
def dispatchers():
    server = serve("uvicorn", "layouts.dispatchers:create", "--factory", "--interface=asgi3", "--lifespan=off", *UVICORN, workers=2)
    server.pids = sorted(find_workers(server, 2))
    return server


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["wrapped", "thread", "inner", "started"])
def test_tenants_never_meet_although_their_dispatcher_is_in_no_module_and_another_task(dispatchers, layout):
    dispatchers.lines.clear()
    clients = [visit(dispatchers, pid, layout, tenant) for pid, tenant in zip(dispatchers.pids, ["shop", "blog"], strict=True)]
    assert [client.call("members") for client in clients] == [1, 1]
    assert "joins those that other workers hold" not in dispatchers.output


def test_a_late_manager_stays_alone_if_its_requests_are_neither_wsgi_nor_asgi():
    source = """
from roomcast._applications import Application, Candidate
from roomcast._requests import Origin
import sys, weakref
app = lambda: None
origin = (lambda: Origin(sys._getframe()))()
application = Application(["alias"], "", candidate=Candidate("__main__", origin, [weakref.ref(app)]))
application.review()
assert not application.is_apart
application.review(is_final=True)
assert application.is_apart
"""
    assert python("-c", source).wait() == 0


def test_a_program_that_is_too_large_to_search_counts_as_one_with_tenants():
    source = """
from roomcast._holders import MAX_OBJECTS, Unnamed, name_of
app = lambda: None
assert name_of([app], "__main__").endswith("main__.app")
rows = [[] for _ in range(MAX_OBJECTS)]
assert name_of([app], "__main__") is Unnamed.CONTAINED
"""
    assert python("-c", source).wait() == 0


@pytest.mark.parametrize("name", slow("threads", "aiohttp", "hypercorn", "uvicorn"))
def test_uvicorn_on_a_thread_for_metrics_neither_splits_the_workers_nor_keeps_them_from_leaving(name):
    witness = start("uvicorn", workers=1, cluster=cluster_name(name))
    server = start(name, workers=2, env={"SIDE_UVICORN": 1})
    clients = [PinnedClient(server, pid, pid, "websocket") for pid in server.pids]
    clients[0].send('42["say","across"]')
    assert clients[1].said() == "across"

    unused = start(name, workers=1, cluster=cluster_name(name), env={"SIDE_UVICORN": 1})
    assert len(ask(unused, unused.pids[0], "start")["members"]) == 2
    unused.signal()
    unused.wait()
    until(lambda: len(ask(witness, witness.pids[0])["members"]) == 1)
    assert complaints(witness) == []


@pytest.mark.slow
def test_a_view_whose_emit_can_have_no_audience_warns_once():
    server = start("werkzeug", workers=1)
    for _ in range(2):
        server.get("/app/say/anybody")
    server.wait_for("give both managers the same `cluster` name")
    assert len(complaints(server)) == 1


@pytest.mark.slow
def test_workers_with_two_addresses_form_one_cluster():
    ports = [free_port(), free_port()]
    server = serve("hypercorn", "web.plain_asgi:app", *GUNICORN, "--bind", f"127.0.0.1:{ports[1]}", workers=2, port=ports[0])
    clients = []
    for port, pid in zip(ports, find_workers(server, 2), strict=True):
        server.port = port
        clients.append(PinnedClient(server, pid, pid, "websocket"))
    clients[0].send('42["say","across"]')
    assert clients[1].said() == "across"


@pytest.mark.slow
def test_the_parent_in_debug_mode_does_not_emit_a_second_time(tmp_path):
    server = serve("script", "layouts.debug", env={"GO": tmp_path / "go"})
    [client] = js_clients(server.url)
    (tmp_path / "go").touch()
    server.wait_for("the thread has finished", 2)
    assert client.call("ping") == "pong"
    assert client.received("said") == ["from the thread"]
    assert "the parent process of the debug mode does not emit" in server.output


@pytest.mark.slow
def test_the_workers_of_uwsgi_serve_after_an_emit_in_its_master():
    server = launch("uwsgi", workers=2, env={"EMIT_AT_IMPORT": 1})
    find_workers(server, 2)
    clients = js_clients(server.url, 6, transports=["polling"])
    assert json.loads(server.get("/app/say/later"))["members"]
    until(lambda: all(client.received("said") == ["later"] for client in clients), lambda: clients)
    assert server.tracebacks == []


@pytest.mark.parametrize("kind", ["c", *slow("python")])
def test_an_orphan_leaves_the_ports_to_the_next_worker(kind):
    status = f"127.0.0.1:{free_port()}"
    env = {"ROOMCAST_STATUS": status, "ROOMCAST_LISTEN": f"127.0.0.1:{free_port()}", "ROOMCAST_SECRET": "5f" * 32}
    server = serve("gunicorn", "layouts.forks:app", "--threads=4", env=env)
    worker = server.get(f"/fork/{kind}")
    os.kill(int(worker), signal.SIGKILL)
    server.wait_for("Booting worker", 2)
    assert server.get("/pid") != worker
    with urllib.request.urlopen(f"http://{status}/cluster", timeout=DEADLINE_SECONDS) as response:
        assert [it["address"] for it in json.load(response)["servers"]] == [env["ROOMCAST_LISTEN"]]
    assert "roomcast cannot" not in server.output


def test_named_tenants_share_a_range_of_ports():
    first = free_port(4)
    ports = f"127.0.0.1:{first}-{first + 3}"
    env = {"BUILD": "named", "ROOMCAST_SECRET": "5f" * 32, "ROOMCAST_LISTEN": ports, "ROOMCAST_SEEDS": ports}
    server = serve("gunicorn", "layouts.tenants:app", *GUNICORN, "--threads=10", workers=2, env=env)
    one, other = find_workers(server, 2)
    assert [ask(server, one, "open", name)["members"] for name in ("shop", "blog")] == [1, 1]
    until(lambda: [ask(server, other, "open", name)["members"] for name in ("blog", "shop")] == [2, 2])


STARTS_ONE_OF_TWO = """
import sys, roomcast, socketio
servers = [socketio.Server(async_mode="threading", client_manager=roomcast.Manager(cluster=name)) for name in sys.argv[1:]]
servers[0].manager.start()
print("started", flush=True)
sys.stdin.read()
"""


def test_a_cluster_whose_manager_has_not_started_yet_is_passed_over():
    first = free_port(2)
    ports = f"127.0.0.1:{first}-{first + 1}"
    status = f"127.0.0.1:{free_port()}"
    env = {"ROOMCAST_SECRET": "5f" * 32, "ROOMCAST_LISTEN": ports, "ROOMCAST_SEEDS": ports}
    shop, blog = cluster_name("Shop"), cluster_name("blog")
    python("-c", STARTS_ONE_OF_TWO, shop, blog, env=env).wait_for("started")
    worker = python("-c", STARTS_ONE_OF_TWO, blog, shop, env={**env, "ROOMCAST_STATUS": status, "ROOMCAST_APP_PROBE": "none"})
    worker.wait_for("started")

    def is_ready():
        assert "is in the cluster" not in worker.output
        with contextlib.closing(http.client.HTTPConnection(status, timeout=DEADLINE_SECONDS)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200

    until(is_ready)


@pytest.mark.slow
def test_one_of_two_copies_on_different_ports_warns() -> None:
    warning = "runs in several processes"
    joined = start("uvicorn", workers=2)
    unrelated = start("uvicorn", workers=1, find_workers=False)
    copy = start("uvicorn", workers=1)
    copy.wait_for(warning)
    assert warning not in joined.output + unrelated.output
