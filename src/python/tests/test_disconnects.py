"""Races at the end of a connection, such as a client that leaves while the server disconnects it. Its handler runs once."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import flask
import flask_socketio
import pytest
import roomcast
import socketio
import werkzeug.test
from harness import DEADLINE_SECONDS, at_end
from roomcast import _disconnects

WAYS = ["kick", "leave", "close"]


class Scene:
    def __init__(self):
        self.manager = roomcast.Manager()
        at_end(self.manager.stop)
        app = flask.Flask(__name__)
        self.socketio = flask_socketio.SocketIO(app, async_mode="threading", client_manager=self.manager)
        self.server = self.socketio.server
        self.gone = []
        self.socketio.on_event("disconnect", lambda _: self.gone.append(flask.request.sid))
        self.eio_sid = self.socketio.test_client(app).eio_sid
        self.sid = self.manager.sid_from_eio_sid(self.eio_sid, "/")
        self.resume = threading.Event()
        self._threads = ThreadPoolExecutor()
        at_end(self._threads.shutdown)
        at_end(self.resume.set)

    def kick(self):
        self.server.disconnect(self.sid)

    def leave(self):
        self.server._handle_eio_message(self.eio_sid, "1")

    def close(self):
        self.server._handle_eio_disconnect(self.eio_sid, "transport close")

    def start(self, way):
        return self._threads.submit(getattr(self, way))

    def start_until(self, way, owner, method):
        """Its thread pauses before a method, until `resume` is set."""
        proceed = getattr(owner, method)
        paused = threading.Event()

        def pause(*args, **kwargs):
            setattr(owner, method, proceed)
            paused.set()
            self.resume.wait()
            return proceed(*args, **kwargs)

        setattr(owner, method, pause)
        thread = self.start(way)
        assert paused.wait(DEADLINE_SECONDS)
        return thread

    def assert_gone_once(self, *threads):
        self.resume.set()
        for thread in threads:
            thread.result(DEADLINE_SECONDS)
        assert (self.gone, self.manager.rooms, self.manager.pending_disconnect) == ([self.sid], {}, {})


@pytest.fixture
def scene(monkeypatch):
    monkeypatch.setattr(_disconnects, "HANDLER_SECONDS", 2 * DEADLINE_SECONDS)
    return Scene()


@pytest.mark.parametrize("first", WAYS)
@pytest.mark.parametrize("second", WAYS)
def test_a_thread_that_is_overtaken_after_its_check_does_nothing(scene, first, second):
    overtaken = scene.start_until(first, scene.manager, "pre_disconnect")
    scene.start(second).result(DEADLINE_SECONDS)
    scene.assert_gone_once(overtaken)


def test_the_handler_does_not_start_again_while_it_runs(scene):
    overtaken = scene.start_until("kick", scene.manager, "pre_disconnect")

    @scene.socketio.on("disconnect")
    def disconnect(_):
        scene.gone.append(flask.request.sid)
        if not scene.resume.is_set():
            scene.resume.set()
            overtaken.result(DEADLINE_SECONDS)

    scene.close()
    scene.assert_gone_once()


@pytest.mark.parametrize("way", ["kick", "leave"])
def test_a_session_lasts_until_another_thread_has_run_the_handler(scene, way):
    handling = scene.start_until(way, scene.server, "_trigger_event")
    closing = scene.start("close")
    wait([closing], timeout=0.2)
    scene.assert_gone_once(handling, closing)


def test_a_handler_that_hangs_does_not_keep_the_session(scene, monkeypatch):
    monkeypatch.setattr(_disconnects, "HANDLER_SECONDS", 0.01)
    scene.start_until("kick", scene.server, "_trigger_event")
    scene.start("close").result(DEADLINE_SECONDS)
    assert scene.server.environ == {}


def test_a_handler_that_has_failed_does_not_keep_the_session(scene):
    scene.socketio.on_event("disconnect", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        scene.kick()
    scene.start("close").result(DEADLINE_SECONDS)
    assert scene.server.environ == {}


def test_a_handler_that_fails_as_the_session_closes_does_not_keep_it(scene):
    scene.socketio.on_event("disconnect", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        scene.close()
    assert scene.server.environ == {}


def test_a_handler_can_close_its_own_session(scene):
    scene.socketio.on_event("disconnect", lambda _: (scene.gone.append(flask.request.sid), scene.close()))
    scene.assert_gone_once(scene.start("kick"))


@pytest.mark.parametrize("always_connect", [False, True])
def test_a_client_can_be_disconnected_as_soon_as_it_knows_its_id(always_connect):
    manager = roomcast.Manager()
    server = socketio.Server(async_mode="threading", client_manager=manager, always_connect=always_connect, monitor_clients=False)
    at_end(manager.stop)
    gone = []
    server.on("disconnect", lambda sid, _: gone.append(sid))
    http = werkzeug.test.Client(socketio.WSGIApp(server))
    path = "/socket.io/?EIO=4&transport=polling"
    path += "&sid=" + json.loads(http.get(path).text[1:])["sid"]
    connect = manager.connect

    def disconnect_first(sid, namespace):
        server.disconnect(json.loads(http.get(path).text[2:])["sid"])
        return connect(sid, namespace)

    manager.connect = disconnect_first
    http.post(path, data="40")
    assert (len(gone), manager.rooms) == (1, {})
    assert http.get(path).text == "41"


def test_a_client_is_disconnected_when_the_web_server_cancels_the_handler_of_its_closed_websocket():
    """Sanic does that when the connection ends while Engine.IO closes the WebSocket."""

    async def play():
        manager = roomcast.AsyncManager()
        server = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
        reasons = []
        server.on("disconnect", lambda _, reason: reasons.append(reason))
        inbox = asyncio.Queue()
        for event in [{"type": "websocket.connect"}, {"type": "websocket.receive", "text": "40"}]:
            inbox.put_nowait(event)

        async def send(event):
            if event["type"] == "websocket.close":
                asyncio.get_running_loop().call_soon(handler.cancel)
            elif (event.get("text") or "").startswith("40"):
                inbox.put_nowait({"type": "websocket.disconnect"})

        headers = [(b"connection", b"upgrade"), (b"upgrade", b"websocket")]
        scope = {"type": "websocket", "path": "/socket.io/", "query_string": b"EIO=4&transport=websocket", "headers": headers}
        handler = asyncio.create_task(socketio.ASGIApp(server)(scope, inbox.get, send))
        await asyncio.wait([handler], timeout=DEADLINE_SECONDS)
        await manager.stop()
        assert handler.cancelled()
        assert reasons == ["transport close"]

    asyncio.run(play())
