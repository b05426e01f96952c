"""An application factory that runs again for a background task, and for each new tenant."""

import os

import roomcast
from flask import Flask
from flask_socketio import SocketIO
from web import probes

shared = SocketIO()
tenants = {}


def create_app(extension=shared):
    app = Flask(__name__)
    manager = roomcast.Manager()
    extension.init_app(app, async_mode="threading", client_manager=manager)

    @app.get("/app/<action>/<text>")
    def route(action, text):
        if action == "again":
            task = shared.start_background_task(lambda: create_app() and shared.emit("said", text))
            task.join()
        elif action == "tenant":
            tenants[text] = SocketIO()
            create_app(tenants[text])
            tenants[text].server.manager.start()
            tenants[text].emit("said", text)
            return probes.state(tenants[text].server.manager)
        elif action == "say":
            shared.emit("said", text)
        return probes.state(manager)

    return app


app = create_app()
if "TWICE" in os.environ:
    create_app()
