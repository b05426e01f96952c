import asyncio
import os
import signal
import time
import traceback
from multiprocessing import active_children
from multiprocessing.connection import Connection
from pathlib import Path

# Before Sanic, so that roomcast has to notice that import.
import roomcast  # noqa: F401
from sanic import Request, Sanic, Websocket, response

from . import chat, probes

Sanic.start_method = os.environ.get("START_METHOD", "spawn")
app = Sanic("chat")
app.config.update(GRACEFUL_SHUTDOWN_TIMEOUT=int(os.environ.get("GRACEFUL", "120")), RESPONSE_TIMEOUT=300, WEBSOCKET_PING_INTERVAL=300)


def attach(app):
    sio, app.ctx.route = chat.create("sanic")
    sio.attach(app)


def block(_):
    probes.report(os.getpid(), "is blocked")
    while not Path(os.environ["TMPDIR"], f"unblock-{os.environ['PORT']}").exists():
        time.sleep(0.02)


if os.environ.get("CREATED_IN") == "listener":
    app.enable_websocket()
    app.before_server_start(attach)
else:
    attach(app)
if "ENDLESS_LISTENER" in os.environ:
    app.after_server_start(lambda _: asyncio.Event().wait())
if (event := os.environ.get("BLOCK_IN")) == "set_serving":
    # Sanic calls it between two runs of its event loop.
    Sanic.set_serving = lambda app, _: block(app)
elif event:
    app.register_listener(block, event)
app.before_server_start(lambda app: probes.report(app.m.name, "is", os.getpid()))
app.before_server_stop(lambda _: probes.report("before_server_stop"))


@app.get("/app/<action>/<text>")
async def handle(_, action, text):
    return response.text(await app.ctx.route(action, text))


@app.websocket("/foreign")
async def foreign(_: Request, connection: Websocket) -> None:
    await connection.recv()


@app.get("/manager/<action>")
async def manage(_, action):
    if action == "scale":
        app.m.scale(1)
    else:
        app.m.restart(all_workers=True, zero_downtime=action == "overlap")
    return response.json(None)


if __name__ == "__main__":
    from sanic.worker.manager import WorkerManager

    # Tenths of a second for the start of the workers.
    WorkerManager.THRESHOLD = 1200
    shutdown = WorkerManager.shutdown

    def report_shutdown(manager):
        shutdown(manager)
        probes.report("the manager has told its workers")

    receive = Connection.recv

    def receive_after_signal(connection):
        """Once the file exists, SIGTERM arrives while the manager waits for the state of a worker, in the method `DURING`."""
        cue = Path(os.environ["TMPDIR"], f"interrupt-{os.getpid()}")
        if cue.exists() and any(it.name == os.environ["DURING"] for it in traceback.extract_stack()):
            cue.unlink()
            getattr(os, os.environ["INTERRUPT"])(os.getpid(), signal.SIGTERM)
            # For the end of the process that keeps the states.
            time.sleep(0.5)
            # And for that of the worker without a request.
            while os.environ["INTERRUPT"] == "killpg" and len(active_children()) > 1:
                time.sleep(0.05)
        return receive(connection)

    if "INTERRUPT" in os.environ:
        Connection.recv = receive_after_signal
    WorkerManager.shutdown = report_shutdown
    app.run("127.0.0.1", int(os.environ["PORT"]), workers=int(os.environ["WORKERS"]), motd=False)
