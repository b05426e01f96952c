import os
import signal
import time
import traceback
from multiprocessing import active_children
from multiprocessing.connection import Connection
from pathlib import Path

from sanic import Sanic, response

from . import chat

sio, route = chat.create("sanic")
app = Sanic("chat")
app.config.update(GRACEFUL_SHUTDOWN_TIMEOUT=120, RESPONSE_TIMEOUT=300, WEBSOCKET_PING_INTERVAL=300)
sio.attach(app)


@app.get("/app/<action>/<text>")
async def handle(_, action, text):
    return response.text(await route(action, text))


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
    wait_for_ack = WorkerManager.wait_for_ack

    def report_ack(manager):
        wait_for_ack(manager)
        print("the manager has seen its workers")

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
    WorkerManager.wait_for_ack = report_ack
    app.run("127.0.0.1", int(os.environ["PORT"]), workers=int(os.environ["WORKERS"]), motd=False)
