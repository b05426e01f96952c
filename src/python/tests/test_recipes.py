"""Runs the Python code of `docs/recipes.md` as it is printed."""

import uuid

import pytest
from features import verdicts
from harness import js_clients, serve, until
from linked import cluster_variables
from test_manual import blocks

AROUND = """
import asyncio, functools, inspect
from unittest import mock
import roomcast, socketio

manager = roomcast.AsyncManager(keep_missed=True)
manager.clients = functools.partial(manager.clients, timeout=60)
sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
app = socketio.ASGIApp(sio)
queue = asyncio.Queue()

def authenticate(auth):
    return auth["user"]

async def queued_tokens():
    while token := await queue.get():
        yield token
        queue.task_done()

async def error_with_dropped_join(call):
    with mock.patch.object(sio, "enter_room", mock.AsyncMock()):
        try:
            await call
        except RuntimeError as error:
            return str(error)

@sio.event
async def run(sid, expression):
    result = eval(expression)
    return await result if inspect.isawaitable(result) else result
"""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """Two linked servers. Their `run` evaluates an expression in the application."""
    folder = tmp_path_factory.mktemp("recipes")
    (folder / "printed.py").write_text("\n".join([AROUND, *blocks("docs/recipes.md")]))
    servers = [serve("uvicorn", "printed:app", "--app-dir", folder, env=env) for env in cluster_variables(2)]
    for server in servers:
        server.control = connect(server, "control")
        server.run = lambda expression, server=server: server.control.call("run", expression)
    until(lambda: all(server.run("[member.state for member in manager.members()]") == ["live"] * 2 for server in servers))
    return servers


def connect(server, user, **options):
    return js_clients(server.url, auth={"user": user}, **options)[0]


def received_from(server, clients):
    """What each client has received up to a final broadcast, which follows the server's earlier ones."""
    marker = uuid.uuid4().hex
    server.run(f"sio.emit('end', {marker!r})")
    until(lambda: all(marker in client.received("end") for client in clients), lambda: clients)
    return [client.received("said") for client in clients]


def test_each_member_of_a_room_gets_only_its_own_payload(servers):
    first, second = servers
    players = {"ann": connect(first, "ann"), "bob": connect(second, "bob")}
    for user, client in players.items():
        client.call("run", f"manager.set_data(sid, {user!r})")
        client.call("run", "sio.enter_room(sid, 'table')")
    first.run("emit_to_each('table', 'said', lambda user: f'for {user}')")
    assert received_from(first, [*players.values(), second.control]) == [["for ann"], ["for bob"], []]


def test_a_confirmed_join_or_leave_applies_to_the_next_broadcast_of_another_server(servers):
    caller, owner = servers
    clients = [connect(server, "cat") for server in servers]
    for is_member in [True, False]:
        assert caller.run(f"set_membership('user:cat', 'team', {is_member})") == 2
        owner.run(f"sio.emit('said', {is_member}, to='team')")
        assert received_from(owner, clients) == [[True], [True]]
    assert caller.run("set_membership('user:offline', 'team', True)") == 0


def test_a_join_that_has_not_reached_the_clients_server_is_not_confirmed(servers):
    caller, owner = servers
    connect(owner, "eve")
    error = caller.run("error_with_dropped_join(set_membership('user:eve', 'team', True))")
    assert error == "the membership of user:eve in team is not confirmed"


def test_a_token_stream_continues_after_a_reconnect_to_another_server(servers):
    first, second = servers

    def produce(token):
        first.run(f"queue.put({token!r})")
        first.run("queue.join()")

    client = connect(first, "dan", replay=True)
    until(lambda: verdicts(client, "user:dan"), lambda: client.events)
    client.emit("run", "stream_answer('dan', 'first', queued_tokens())")
    produce("a")
    until(lambda: client.received("token"), lambda: client.events)
    client.leave()
    produce("b")
    produce("c")
    client.reconnect(second.url)
    produce("d")
    first.run("queue.put(None)")
    until(lambda: client.received("done") and len(verdicts(client, "user:dan")) >= 2, lambda: client.events)
    assert [args for name, args in client.events if name == "token"] == [["first", token] for token in "abcd"]
    assert verdicts(client, "user:dan") == [None, None]
