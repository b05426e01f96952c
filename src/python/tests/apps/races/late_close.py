"""Engine.IO's writer waits at one step of simple-websocket's `close` until the connection has ended. `PAUSE` names the step."""

import os
import select
import threading

import engineio
from simple_websocket.ws import Base

PAUSE = os.environ["PAUSE"]
app = engineio.WSGIApp(engineio.Server(async_mode="threading"))
writer_has_ended = threading.Event()
close = Base.close
handle_events = Base._handle_events


def pause(websocket, step):
    if step != PAUSE:
        return
    print("the writer waits")
    if "SLOW_READER" in os.environ:
        # This waits for the reset, and leaves the error for the next call on the socket.
        select.select([websocket.sock], [], [])
    else:
        websocket.thread.join()


def close_late(self):
    encode = self.ws.send

    def encode_late(event):
        if threading.current_thread() is self.thread:
            return encode(event)
        pause(self, "before encoding")
        frame = encode(event)
        pause(self, "before sending")
        return frame

    self.ws.send = encode_late
    pause(self, "before closing")
    try:
        close(self)
    finally:
        writer_has_ended.set()


def handle_events_slowly(self):
    """Keeps the reader away from the socket after the first message. The handshake has no reader yet."""
    keeps_going = handle_events(self)
    if threading.current_thread() is getattr(self, "thread", None):
        writer_has_ended.wait()
    return keeps_going


Base.close = close_late
if "SLOW_READER" in os.environ:
    Base._handle_events = handle_events_slowly
