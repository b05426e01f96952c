"""The chat of `kit_asgi` with Flask-SocketIO, in the mode that ASYNC_MODE names."""

import os

import roomcast
from flask import Flask
from flask_socketio import SocketIO, emit

app = Flask(__name__)
socketio = SocketIO(app, async_mode=os.environ["ASYNC_MODE"], client_manager=roomcast.Manager())


@socketio.event
def say(text):
    emit("said", text, broadcast=True, include_self=False)


@socketio.event
def where():
    return os.environ["ROOMCAST_ID"], os.getpid()
