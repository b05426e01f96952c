"""Flask's debug mode, in which the parent and the child both run a background thread."""

import os
import threading
import time
from pathlib import Path

import roomcast
from flask import Flask
from flask_socketio import SocketIO

app = Flask(__name__)
sio = SocketIO(app, async_mode="threading", client_manager=roomcast.Manager(cluster="debug"))
sio.on_event("ping", lambda: "pong")


def emit_once():
    while not Path(os.environ["GO"]).exists():
        time.sleep(0.02)
    sio.emit("said", "from the thread")
    print("the thread has finished")


threading.Thread(target=emit_once, daemon=True).start()
sio.run(app, port=int(os.environ["PORT"]), debug=True, allow_unsafe_werkzeug=True)
