"""Flask-SocketIO's test client, which the Redis managers refuse."""

import flask
import flask_socketio
import pytest
import roomcast
from harness import at_end, python


def create_app(async_mode, manager=None):
    manager = manager or roomcast.Manager()
    at_end(manager.stop)
    app = flask.Flask(__name__)
    socketio = flask_socketio.SocketIO(app, async_mode=async_mode, client_manager=manager)

    @socketio.on("connect")
    def connect(auth):
        flask_socketio.emit("welcome")
        return auth != {"name": "intruder"}

    @socketio.on("join")
    def join(room):
        flask_socketio.join_room(room)
        return [room for room in flask_socketio.rooms() if room != flask.request.sid]

    @socketio.on("say")
    @socketio.on("say", namespace="/other")
    def say(data, options):
        flask_socketio.emit("said", data, **options)

    socketio.on_event("leave", flask_socketio.leave_room)
    socketio.on_event("close", flask_socketio.close_room)
    socketio.on_event("quit", flask_socketio.disconnect)
    app.post("/announce")(lambda: socketio.send("news") or "")
    return app, socketio


def received(client, namespace=None):
    return [(event["name"], event["args"]) for event in client.get_received(namespace)]


@pytest.mark.parametrize("async_mode", ["threading", "gevent"])
def test_events_have_arrived_when_emit_returns(async_mode):
    app, socketio = create_app(async_mode)
    ann, bob = clients = [socketio.test_client(app) for _ in range(2)]

    def said(data, **options):
        ann.emit("say", data, options)
        return [received(client) == [("said", [data])] for client in clients]

    assert [received(client) for client in clients] == [[("welcome", [])]] * 2
    assert said("own") == [True, False]
    assert said({"binary": b"\x00"}, broadcast=True) == [True, True]
    assert said("others", broadcast=True, include_self=False) == [False, True]
    assert bob.emit("join", 7, callback=True) == [7]
    assert [said("number", to=7), said("text", to="7")] == [[False, True], [False, False]]
    bob.emit("leave", 7)
    ann.emit("join", 7)
    assert said("left", to=7) == [True, False]
    bob.emit("close", 7)
    assert said("closed", to=7) == [False, False]

    app.test_client().post("/announce")
    assert [received(client) for client in clients] == [[("message", "news")]] * 2
    bob.connect("/other")
    bob.emit("say", "elsewhere", {"broadcast": True}, namespace="/other")
    assert [received(ann), received(bob, "/other")] == [[], [("said", ["elsewhere"])]]
    bob.emit("quit")
    assert [bob.is_connected(), bob.is_connected("/other")] == [False, True]
    assert not socketio.test_client(app, auth={"name": "intruder"}).is_connected()


def test_an_application_factory_can_reuse_its_manager():
    manager = roomcast.Manager()
    for _ in range(3):
        app, socketio = create_app("threading", manager)
        client = socketio.test_client(app)
        client.emit("say", "hello", {"broadcast": True})
        assert received(client) == [("welcome", []), ("said", ["hello"])]


@pytest.mark.slow
def test_a_suite_with_an_application_for_each_test_does_not_run_out_of_files():
    source = """
import resource, flask, flask_socketio, roomcast
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))

def connect():
    app = flask.Flask("app")
    socketio = flask_socketio.SocketIO(app, async_mode="threading", client_manager=roomcast.Manager())
    client = socketio.test_client(app)
    socketio.server.enter_room(socketio.server.manager.sid_from_eio_sid(client.eio_sid, "/"), 7)
    return socketio, client

def check(socketio, client):
    socketio.emit("to all")
    socketio.emit("to the room", to=7)
    assert [event["name"] for event in client.get_received()] == ["to all", "to the room"]

first = connect()
for _ in range(40):
    check(*connect())
check(*first)
"""
    assert python("-c", source).wait() == 0
