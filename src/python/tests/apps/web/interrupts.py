"""A WSGI application that starts subprocesses, or handles SIGINT. It responds with its process id."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable

import gevent
import roomcast
import socketio

SHOW_MASK = [shutil.which("grep"), "SigBlk", "/proc/self/status"]
manager = roomcast.Manager(find_workers=False)
sio = socketio.Server(async_mode=os.environ["ASYNC_MODE"], client_manager=manager)


def report() -> None:
    os.write(1, b"interrupted\n")


def app(environ: dict, start_response: Callable) -> list[bytes]:
    if environ["PATH_INFO"] == "/spawn":
        subprocess.run(SHOW_MASK, check=True)
        subprocess.run(SHOW_MASK, check=True, close_fds=False)
        os.spawnv(os.P_WAIT, SHOW_MASK[0], SHOW_MASK)
        os.system(" ".join(["exec", *SHOW_MASK]))
    elif environ["PATH_INFO"] == "/signal":
        signal.signal(signal.SIGINT, lambda *_: sys.exit(report()))
    elif environ["PATH_INFO"] == "/gevent":
        gevent.signal_handler(signal.SIGINT, report)
    manager.start()
    start_response("200 OK", [])
    return [str(os.getpid()).encode()]
