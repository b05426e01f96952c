"""A worker whose child outlives it. It forks as Python does, or as C does, without Python's hooks."""

import ctypes
import os

import roomcast
from flask import Flask
from flask_socketio import SocketIO

app = Flask(__name__)
SocketIO(app, async_mode="threading", client_manager=roomcast.Manager())
# These calls keep the GIL.
libc = ctypes.PyDLL(None)


@app.get("/pid")
def pid():
    return str(os.getpid())


@app.get("/fork/<kind>")
def fork(kind):
    if (os.fork() if kind == "python" else libc.fork()) == 0:
        libc.sleep(600)
        libc._exit(0)
    return pid()
