"""`ROOMCAST_CONTAINER` and the warnings for known hosts, with real processes in all three languages."""

import os
import shutil
import sys
import urllib.error
import urllib.request

import pytest
from harness import DEADLINE_SECONDS, REPOSITORY, Process, free_port, until

NAMESPACES = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
LANGUAGES = ["rust", "nodejs", "python"]


def example(language, folder, host, port):
    """The command and the variables of a language's chat example. In Python, it has two workers."""
    if language == "rust":
        if "CHAT" not in os.environ:
            pytest.skip("the Rust example `chat` in CHAT")
        return [os.environ["CHAT"], "--node"], {"ROOMCAST_HTTP": f"{host}:{port}", "ROOMCAST_ADMIN": "127.0.0.1:0"}
    if language == "nodejs":
        (folder / "node_modules").mkdir()
        (folder / "node_modules/roomcast").symlink_to(REPOSITORY / "src/nodejs")
        (folder / "node_modules/socket.io").symlink_to(REPOSITORY / "src/nodejs/node_modules/socket.io")
        return ["node", shutil.copy(REPOSITORY / "examples/nodejs/server.js", folder / "server.mjs")], {"PORT": port}
    options = [f"--app-dir={REPOSITORY / 'examples/python'}", f"--host={host}", f"--port={port}", "--workers=2"]
    return [sys.executable, "-m", "uvicorn", "server:app", *options], {}


def status(port, path):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=DEADLINE_SECONDS) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return None


@pytest.mark.slow
@pytest.mark.parametrize("language", LANGUAGES)
def test_no_client_reloads_on_a_container_host(language, tmp_path):
    if not shutil.which("ip") or Process(*NAMESPACES, "true").wait() != 0:
        pytest.skip("this system cannot create network namespaces")
    command, env = example(language, tmp_path, "0.0.0.0", 3000)
    scenes = Process(*NAMESPACES, "node", REPOSITORY / "cluster-tests/js/containers/main.mjs", language, *command, env=env)
    scenes.popen.wait(480)
    assert scenes.wait() == 0


@pytest.mark.parametrize("language", ["rust", "nodejs", pytest.param("python", marks=pytest.mark.slow)])
def test_a_server_without_seeds_on_a_known_host_warns_once(language, tmp_path):
    port = free_port()
    command, env = example(language, tmp_path, "127.0.0.1", port)
    server = Process(*command, env={**env, "DYNO": "web.2"})
    until(lambda: status(port, "/socket.io/?EIO=4&transport=polling") == 200)
    if language == "python":
        server.wait_for("Application startup complete", 2)
    server.signal()
    server.wait()
    assert server.output.count("No cluster is possible on Heroku") == 1


@pytest.mark.parametrize("starts_early", [False, True])
def test_a_container_that_joins_on_first_use_warns(starts_early):
    port = free_port()
    source = f"""if True:
        import roomcast, socketio
        from aiohttp import web
        app, manager = web.Application(), roomcast.AsyncManager()
        socketio.AsyncServer(async_mode="aiohttp", client_manager=manager).attach(app)
        if {starts_early}:
            app.on_startup.append(lambda _: manager.start())
        web.run_app(app, host="127.0.0.1", port={port})"""
    env = {"ROOMCAST_CONTAINER": "true", "ROOMCAST_SINGLE_INSTANCE": "true", "ROOMCAST_LISTEN": "127.0.0.1:0"}
    server = Process(sys.executable, "-c", source, env=env)
    until(lambda: status(port, "/socket.io/?EIO=4&transport=polling") == 200)
    server.kill()
    assert ("call `manager.start()`" in server.output) != starts_early
