import os
import signal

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

    sync_states = WorkerManager._sync_states

    def sync_without_signal(manager):
        """The manager crashes if its signal handler interrupts this, because both use one connection."""
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        try:
            sync_states(manager)
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    WorkerManager.wait_for_ack = report_ack
    WorkerManager._sync_states = sync_without_signal
    app.run("127.0.0.1", int(os.environ["PORT"]), workers=int(os.environ["WORKERS"]), motd=False)
