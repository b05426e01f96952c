"""A server that never calls `start`, and joins the cluster at its first emit."""

import os

import roomcast
from flask import Flask
from flask_socketio import SocketIO
from werkzeug.serving import make_server

manager = roomcast.Manager(keep_missed=True)
socketio = SocketIO()
app = Flask(__name__)
socketio.init_app(app, async_mode="threading", client_manager=manager)


@app.get("/say/<text>")
def say(text):
    socketio.emit("said", text, to="lobby")
    return [member.state for member in manager.members()]


make_server("127.0.0.1", int(os.environ["PORT"]), app, threaded=True).serve_forever()
