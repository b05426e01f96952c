"""Bad arguments and settings get errors that say what to change. Nothing here has other servers."""

import asyncio
import collections
import fractions
import logging
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import engineio
import pytest
import roomcast
import socketio
from harness import at_end, free_port, python, until
from roomcast import _trial

SECRET = "5f" * 32


def started(**options):
    """A server with one client, and the list of the messages that it gets."""
    manager = roomcast.Manager(**options)
    at_end(manager.stop)
    sio = socketio.Server(async_mode="threading", client_manager=manager)
    sent = []
    sio._send_eio_packet = lambda _, packet: sent.append(packet.data)
    manager.start()
    return sio, manager.connect("session", "/"), sent


@pytest.mark.parametrize("kind", [roomcast.Manager, roomcast.AsyncManager])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[("secret", b"bytes"), ("cluster", 7), ("listen", 7946), ("seeds", [7946]), ("seeds", b"a:1"), ("also_accept", 1)],
        *[("memory_bytes", "lots"), ("queue_bytes", -1), ("max_frame_bytes", 1.5), ("callback_timeout", 0), ("callback_timeout", "1")],
        *[("serializer", "pickle"), ("channel", "socketio")],
    ],
)
def test_a_bad_argument_is_named(kind, name, value):
    with pytest.raises((TypeError, ValueError), match=name):
        kind(**{name: value})


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"secret": "short"}, "secret"),
        ({"secret": SECRET, "listen": "nowhere"}, "nowhere"),
        ({"secret": SECRET, "listen": "127.0.0.1:0", "also_accept": "short"}, "also_accept"),
        ({"listen": "127.0.0.1:0", "seeds": f"127.0.0.1:{free_port()}"}, "ROOMCAST_SECRET"),
        ({"max_frame_bytes": 1}, "max_frame_bytes"),
        ({"id": "a b"}, '"a b"'),
    ],
)
def test_a_bad_setting_is_named_at_the_start(options, expected):
    with pytest.raises(roomcast.StartError, match=expected) as error:
        started(**options)
    assert SECRET not in str(error.value)


def test_a_bad_variable_is_named_and_an_argument_replaces_it(monkeypatch):
    monkeypatch.setenv("ROOMCAST_MEMORY_BYTES", "lots")
    with pytest.raises(roomcast.StartError, match="ROOMCAST_MEMORY_BYTES"):
        started()
    started(memory_bytes="256MiB")


def test_a_start_can_be_repeated_once_the_port_is_free():
    with socket.socket(type=socket.SOCK_DGRAM) as holder:
        holder.bind(("127.0.0.1", free_port()))
        listen = f"127.0.0.1:{holder.getsockname()[1]}"
        manager = roomcast.Manager(secret=SECRET, listen=listen)
        at_end(manager.stop)
        socketio.Server(async_mode="threading", client_manager=manager)
        with pytest.raises(roomcast.StartError, match=listen):
            manager.start()
    manager.start()


def test_the_wrong_manager_is_refused():
    with pytest.raises(TypeError, match=r"roomcast\.AsyncManager"):
        socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.Manager())
    with pytest.raises(TypeError, match=r"roomcast\.Manager"):
        socketio.Server(async_mode="threading", client_manager=roomcast.AsyncManager())


def test_a_job_without_settings_says_what_to_set():
    with pytest.raises(roomcast.StartError, match=r"`cluster` name.*ROOMCAST_SEEDS"):
        roomcast.Manager(write_only=True).emit("event")
    with pytest.raises(roomcast.StartError, match=r"`cluster` name.*ROOMCAST_SEEDS"):
        asyncio.run(roomcast.AsyncManager(write_only=True).emit("event"))


@pytest.mark.parametrize("missing", ["_send_eio_packet", "_handle_connect"])
def test_a_missing_private_interface_is_found_at_the_start(missing, monkeypatch):
    monkeypatch.delattr(socketio.Server, missing)
    with pytest.raises(roomcast.StartError, match=rf"python-socketio \d.*{missing}.*install python-socketio"):
        socketio.Server(async_mode="threading", client_manager=roomcast.Manager())


UPSTREAM_CHANGES = [
    ("engineio", r"(\.|def )poll\(", r"\1_poll("),
    ("engineio", r"\.upgrading\b", ".is_upgrading"),
    ("engineio", r"\.closing\b", ".is_closing"),
    ("engineio", r"\babort\b", "silently"),
    ("engineio", r"(self|s|socket)\.queue\b", r"\1._queue"),
    ("engineio", r"self\.generate_id\(\)", "type(self).generate_id(self)"),
    ("socketio", r"self\._handle_connect\(", "type(self)._handle_connect(self, "),
    ("socketio", r"self\.basic_disconnect\(", "BaseManager.basic_disconnect(self, "),
    ("socketio", r"self\._send_packet\(", "type(self)._send_packet(self, "),
]


@pytest.mark.parametrize("change", [UPSTREAM_CHANGES[0], *(pytest.param(it, marks=pytest.mark.slow) for it in UPSTREAM_CHANGES[1:])])
def test_an_incompatible_update_of_a_library_fails_at_the_start(change, tmp_path):
    library, pattern, replacement = change
    copy = shutil.copytree(Path(sys.modules[library].__file__).parent, tmp_path / library, ignore=shutil.ignore_patterns("__pycache__"))
    for file in copy.glob("*.py"):
        file.write_text(re.sub(pattern, replacement, file.read_text()))
    source = """
import roomcast, socketio
for kind, manager, mode in [(socketio.Server, roomcast.Manager, "threading"), (socketio.AsyncServer, roomcast.AsyncManager, "asgi")]:
    try:
        kind(async_mode=mode, client_manager=manager())
    except roomcast.StartError as error:
        print(error)
"""
    script = python("-c", source, env={"PYTHONPATH": f"{tmp_path}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"})
    assert script.wait() == 0
    assert (
        len(re.findall(r"does not support python-socketio \d.* python-engineio \d.*: install python-socketio 5.10 to", script.output)) == 2
    )


@pytest.mark.parametrize(("is_async", "mode"), [(False, "threading"), (True, "asgi")])
def test_the_installed_libraries_pass_the_trial_without_the_applications_json(is_async, mode, monkeypatch):
    async def play_in_a_loop():
        _trial.play(is_async, mode)

    for kind in (socketio.packet.Packet, engineio.packet.Packet):
        monkeypatch.setattr(kind, "json", "unusable")
    _trial.play(is_async, mode)
    asyncio.run(play_in_a_loop())
    assert [socketio.packet.Packet.json, engineio.packet.Packet.json] == ["unusable"] * 2


def test_an_object_that_lists_its_members_is_one_room_and_a_sequence_is_several():
    class Game:
        def __len__(self):
            return 1

        def __iter__(self):
            return iter(["player"])

    sio, sid, sent = started()
    game = Game()
    for room in (game, 7):
        sio.enter_room(sid, room)
    targets = [game, range(8), collections.deque([7]), {"id": 7}.values(), {7: "id"}.keys(), iter([7]), fractions.Fraction(7)]
    for number, target in enumerate(targets):
        sio.emit("to", number, to=target)
    assert sent == [f'2["to",{number}]' for number in range(len(targets))]


def test_a_room_that_is_compared_by_its_repr_warns_once(caplog):
    class User:
        def __eq__(self, other):
            return isinstance(other, User)

        def __hash__(self):
            return 0

        def __repr__(self):
            return "<User Ann>"

    sio, sid, sent = started()
    sio.enter_room(sid, User())
    sio.emit("hello", to=User())
    sio.emit("nobody", to=fractions.Fraction(1, 3))
    assert sent == ['2["hello"]']
    assert ["User is identified by its `repr`" in it.message for it in caplog.records if "is identified" in it.message] == [True]


def test_a_failed_emit_sends_nothing_and_harms_nothing():
    sio, sid, sent = started()
    with pytest.raises(TypeError, match="not JSON serializable"):
        sio.emit("object", object())
    with pytest.raises(TypeError, match="unhashable"):
        sio.emit("event", to={"a": 1})
    with pytest.raises(TypeError, match="unhashable"):
        sio.enter_room(sid, ["a"])
    with pytest.raises(roomcast.Error, match="invalid namespace"):
        sio.emit("event", namespace="/" + "x" * 255)
    with pytest.raises(roomcast.Error, match="attachments: 70000, and the limit is 65536"):
        sio.emit("event", [b"x"] * 70_000)
    with pytest.raises(ValueError, match="timeout"):
        sio.manager.flush(-1)
    sio.emit("fine")
    assert sent == ['2["fine"]']


def test_the_logger_reports_a_dropped_event_and_may_emit(caplog):
    sio, _, sent = started()
    handler = logging.Handler()
    handler.emit = lambda record: sio.emit("log", record.levelname)
    logging.getLogger("roomcast").addHandler(handler)
    at_end(logging.getLogger("roomcast").removeHandler, handler)
    sio.emit("connect")
    [record] = until(lambda: [record for record in caplog.records if "dropped an event" in record.message])
    assert (record.name, record.levelname) == ("roomcast", "WARNING")
    assert "connect" in record.message
    sio.emit("disconnect", callback=print)
    assert set(sent) == {'2["log","WARNING"]'}


@pytest.mark.parametrize("event", ["~rc", "~rc.parser"])
def test_an_event_of_roomcast_is_dropped_on_every_path(event: str) -> None:
    sio, sid, sent = started()
    for options in [{}, {"ignore_queue": True}, {"to": sid}, {"to": sid, "callback": print}]:
        sio.emit(event, b"data", **options)
    sio.emit("last")
    until(lambda: '2["last"]' in sent)
    assert sent == ['2["last"]']


def test_the_text_of_a_client_stays_within_its_line_of_the_log(caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger("roomcast").warning("refused %s", "/é\x1b[2J\nforged\u2028")
    assert caplog.messages[-1] == r"refused /é\u001b[2J\u000aforged\u2028"


def test_debug_logging_shows_the_engine_and_no_secret(caplog):
    caplog.set_level(logging.DEBUG, "roomcast")
    sio, _, _ = started(secret=SECRET, listen="127.0.0.1:0")
    sio.manager.stop()
    assert any(record.levelno < logging.WARNING for record in caplog.records)
    assert SECRET not in caplog.text


def test_the_command_runs_as_a_module():
    def run(*args):
        return subprocess.run([sys.executable, "-m", "roomcast", *args], capture_output=True, text=True, timeout=60)

    assert run("--version").stdout.split() == ["roomcast", roomcast.__version__]
    refused = run("unknown")
    assert (refused.returncode, "unknown" in refused.stderr) == (2, True)


def test_the_variables_of_a_replaced_environ_count(monkeypatch):
    variables = {**os.environ, "ROOMCAST_DRAIN_TIMEOUT": "soon", "MALFORMED": "\udcff"}
    monkeypatch.setattr(os, "environ", variables)
    manager = roomcast.Manager(listen="127.0.0.1:0")
    socketio.Server(async_mode="threading", client_manager=manager)
    with pytest.raises(roomcast.StartError, match='invalid ROOMCAST_DRAIN_TIMEOUT="soon"'):
        manager.start()
