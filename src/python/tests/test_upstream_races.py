"""Each traceback that the tests ignore also occurs without roomcast. The applications are in `apps/races`."""

import functools
import re
import socket
import struct
import subprocess
import sys

import pytest
import websocket
from harness import DEADLINE_SECONDS, UPSTREAM_RACES, at_end, serve

pytestmark = pytest.mark.slow


def connect(server):
    """An Engine.IO client that sends only what it is told to."""
    client = websocket.create_connection(f"ws://127.0.0.1:{server.port}/engine.io/?EIO=4&transport=websocket", DEADLINE_SECONDS)
    at_end(client.shutdown)
    assert client.recv().startswith("0")
    return client


def send_close_frame(client):
    client.send_close()


def drop(client):
    client.shutdown()


def reset(client):
    client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.shutdown()


def half_closed():
    server = serve("script", "races.half_closed")
    send_close_frame(connect(server))
    return server


def closed_listener():
    server = serve("gunicorn", "races.closed_listener:app", "--worker-class", "gevent")
    # This is the connection with which `serve` has checked the port.
    server.wait_for("the connection waits")
    server.signal()
    return server


def late_close(pause, end, **env):
    server = serve("gunicorn", "races.late_close:app", "--threads", "2", env={"PAUSE": pause, **env})
    client = connect(server)
    # Engine.IO's close packet, which ends the writer.
    client.send("1")
    server.wait_for("the writer waits")
    end(client)
    return server


# The index in `UPSTREAM_RACES`, the exception, and a function that provokes it.
CASES = {
    "sanic": (0, "RuntimeError: Cannot call write()", half_closed),
    "gevent": (1, "OSError: [Errno 9]", closed_listener),
    "writer-closed": (2, "simple_websocket.errors.ConnectionClosed", functools.partial(late_close, "before closing", send_close_frame)),
    "writer-protocol": (2, "wsproto.utilities.LocalProtocolError", functools.partial(late_close, "before encoding", send_close_frame)),
    "writer-dropped": (2, "OSError: [Errno 9]", functools.partial(late_close, "before sending", drop)),
}
# Other systems may report a broken pipe instead, which simple-websocket ignores.
if sys.platform == "linux":
    CASES["writer-reset"] = (2, "ConnectionResetError", functools.partial(late_close, "before sending", reset, SLOW_READER=1))


def test_each_ignored_traceback_has_a_case():
    assert {index for index, _, _ in CASES.values()} == set(range(len(UPSTREAM_RACES)))


@pytest.mark.parametrize(("index", "exception", "provoke"), CASES.values(), ids=CASES)
def test_an_ignored_traceback_also_occurs_without_roomcast(index, exception, provoke):
    server = provoke()
    server.wait_for(f"\n{exception}")
    server.signal()
    server.wait()
    assert re.findall(r"roomcast is imported: (\w+)", server.output) == ["False"]
    assert re.search(UPSTREAM_RACES[index], server.output)
    assert server.tracebacks == []


def test_reading_the_stacks_does_not_deadlock_with_a_finalizer_and_a_new_thread():
    source = """
import gc, threading, time
from roomcast._web.base import current_frames

class Garbage:
    def __del__(self):
        time.sleep(0.0005)

def start_threads():
    while not is_done:
        thread = threading.Thread(target=int)
        thread.start()
        thread.join()

is_done = False
threading.Thread(target=start_threads).start()
for number in range(500):
    gc.set_threshold(1 + number % 5)
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    (lambda: current_frames())()
is_done = True
assert gc.isenabled()
"""
    subprocess.run([sys.executable, "-c", source], check=True, timeout=120)
