import contextlib
import os

import roomcast
import simple_websocket
from flask import Flask, request, session
from flask_socketio import SocketIO

from . import probes

app = Flask(__name__)
app.secret_key = "for tests"
manager = roomcast.Manager(**probes.OPTIONS)
sio = SocketIO(app, async_mode=os.environ.get("ASYNC_MODE", "threading"), client_manager=manager, **probes.PINGS)


@sio.event
def connect():
    session["name"] = request.headers.get("X-Name")


@sio.event
def disconnect(*_):
    probes.on_disconnect(request.sid)


@sio.event
def describe():
    return {**probes.describe(request.environ), "session": session["name"]}


@sio.event
def say(message):
    sio.emit("said", message)


@app.get("/app/<action>/<text>")
def route(action, text):
    if action == "start":
        manager.start()
    elif action == "stop":
        manager.stop()
    elif action == "say":
        sio.emit("said", text)
    elif action == "fork":
        probes.fork(lambda: sio.emit("said", text))
    elif action == "fill":
        sio.emit("said", os.urandom(int(text) // 2).hex())
    elif action == "kick":
        sio.server.disconnect(text)
    elif action == "download":
        return "x" * int(text)
    elif action == "later":
        probes.report("waiting for", text)
        while not os.path.exists(os.path.join(os.environ["TMPDIR"], text)):
            sio.sleep(0.02)
        sio.emit("said", text)
    return probes.state(manager)


@app.route("/foreign", websocket=True)
def foreign() -> str:
    connection = simple_websocket.Server(request.environ)
    with contextlib.suppress(simple_websocket.ConnectionClosed):
        connection.receive()
    return ""


def stall_before_closing():
    from roomcast._web import greenlets

    close_port = greenlets.close_port

    def close_later(*args):
        probes.report("closing the port")
        while not os.path.exists(os.path.join(os.environ["TMPDIR"], f"close-{os.getpid()}")):
            sio.sleep(0.02)
        return close_port(*args)

    greenlets.close_port = close_later


def main():
    port = int(os.environ["PORT"])
    options = {"allow_unsafe_werkzeug": True} if sio.async_mode == "threading" else {}
    if "STALL_BEFORE_CLOSING" in os.environ:
        stall_before_closing()
    if "KEY" in os.environ:
        options.update(keyfile=os.environ["KEY"], certfile=os.environ["CERTIFICATE"])
    sio.run(app, port=port, **options)


if "SIDE_UVICORN" in os.environ:
    probes.serve_metrics()
if "EMIT_AT_IMPORT" in os.environ:
    sio.emit("said", "at import")
if __name__ == "__main__":
    main()
