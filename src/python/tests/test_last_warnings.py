"""The last warnings of a process are not lost in a log handler that writes later."""

import signal

import pytest
from harness import js_clients, python, serve

slow = pytest.mark.slow


@pytest.mark.parametrize(
    ("kind", "mode", "log"),
    [
        ("uvicorn", "asgi", "memory"),
        pytest.param("uvicorn", "asgi", "stopped", marks=slow),
        ("flask", "threading", "stopped"),
        pytest.param("flask", "threading", "memory", marks=slow),
        pytest.param("flask", "threading", "queue", marks=slow),
    ],
)
def test_warnings_survive_a_signal_that_is_raised_again(kind, mode, log):
    server = serve(kind, "late_log:app", env={"MODE": mode, "LOG": log})
    js_clients(server.url, transports=["websocket"])
    server.signal()
    assert server.wait() == -signal.SIGTERM
    lines = [line for line in server.lines if "before the disconnect handlers of 1 clients have finished" in line]
    # A listener that runs gets only a limited time, so standard error may have the line instead, or as well.
    assert lines if log == "queue" else len(lines) == 1


@pytest.mark.parametrize(("kind", "mode"), [("uvicorn", "asgi"), pytest.param("gunicorn", "threading", marks=slow)])
def test_the_reason_of_a_failed_start_survives_a_listener_that_has_stopped(kind, mode):
    server = serve(kind, "late_log:app", env={"MODE": mode, "LOG": "stopped", "ROOMCAST_SECRET": "short"}, wait=False)
    assert server.wait() != 0
    assert "roomcast cannot start" in server.output


@slow
def test_the_warnings_of_a_job_survive_a_listener_that_has_stopped():
    source = "import late_log, roomcast; roomcast.Manager(write_only=True, cluster='nobody', auto_flush=False).emit('said')"
    job = python("-c", source, env={"MODE": "asgi", "LOG": "stopped"})
    assert job.wait() == 0
    assert "roomcast: an emit reaches nobody" in job.output
