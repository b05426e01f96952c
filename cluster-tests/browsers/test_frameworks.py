"""The recipes of `docs/sticky.md` as printed, in Chromium. HAProxy gives each request a connection of its own, to the next host."""

import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from harness import REPOSITORY, Process, free_port, stall, until
from playwright.sync_api import sync_playwright
from tabs import Chainlit, NiceGui

HERE = Path(__file__).parent
TABS = {"nicegui": NiceGui, "chainlit": Chainlit}
UVICORN = "uvicorn main:app --host {host} --port {port} --workers {workers} --no-access-log --timeout-worker-healthcheck 120"
GUNICORN = "gunicorn main:app --bind {host}:{port} --workers {workers} --worker-class uvicorn_worker.UvicornWorker --timeout 120"
HOSTS = ["10.77.0.1", "10.77.0.2"]
STARTED = "Application startup complete"


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        arguments = ["--no-sandbox", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        yield playwright.chromium.launch(executable_path=shutil.which("chromium") or shutil.which("google-chrome"), args=arguments)


def start(framework, folder, command, host, port, workers, wrapper=(), **env):
    """Runs the recipe in a folder of its own."""
    blocks = re.findall(r"^```python\n(.*?)^```", (REPOSITORY / "docs/sticky.md").read_text(), re.MULTILINE | re.DOTALL)
    [recipe] = [block for block in blocks if f"from {framework}" in block]
    folder.mkdir()
    (folder / "main.py").write_text("import nicegui_page\n" * (framework == "nicegui") + recipe)
    for name in ("nicegui_page.py", "chat.py"):
        shutil.copy(HERE / name, folder)
    arguments = command.format(host=host, port=port, workers=workers).split()
    # NiceGUI behaves differently under pytest.
    return Process(*wrapper, "env", "-C", folder, "-u", "PYTEST_CURRENT_TEST", sys.executable, "-m", *arguments, env=env)


def add_host():
    """Links a further network namespace to this one. Returns the command that enters it."""
    keeper = Process("unshare", "--net", "sh", "-c", "echo entered && exec sleep infinity")
    keeper.wait_for("entered")
    enter, own = ["nsenter", "--net", f"--target={keeper.pid}"], f"v{keeper.pid}"
    subprocess.run(["ip", "link", "add", own, "type", "veth", "peer", "name", "eth0", "netns", str(keeper.pid)], check=True)
    for prefix, device, host in [([], own, HOSTS[0]), (enter, "eth0", HOSTS[1])]:
        commands = f"address add {host}/24 dev {device}\nlink set {device} up\nlink set lo up\n"
        subprocess.run([*prefix, "ip", "-batch", "-"], input=commands, text=True, check=True)
    return enter


def balance(folder, hosts, port):
    front = free_port()
    lines = ["defaults", "mode http", "option http-server-close", *(f"timeout {kind} 120s" for kind in ("connect", "client", "server"))]
    lines += ["listen all", f"bind 127.0.0.1:{front}", *(f"server {host} {host}:{port}" for host in hosts), ""]
    (folder / "haproxy.cfg").write_text("\n".join(lines))
    Process("haproxy", "-db", "-f", folder / "haproxy.cfg")
    return f"http://127.0.0.1:{front}"


@pytest.mark.parametrize("setup", ["uvicorn", "gunicorn", "hosts"])
@pytest.mark.parametrize("framework", TABS)
def test_pages_work_and_only_those_of_an_ended_worker_start_anew(browser, tmp_path, framework, setup):
    port = free_port()
    if setup == "hosts":
        hosts, workers = HOSTS, 4
        env = {"ROOMCAST_SECRET": secrets.token_hex(32), "ROOMCAST_SEEDS": ",".join(f"{host}:7946-7949" for host in hosts)}
        servers = [
            start(framework, tmp_path / host, UVICORN, host, port, 2, wrapper, ROOMCAST_LISTEN=f"{host}:7946-7949", **env)
            for host, wrapper in zip(hosts, [(), add_host()], strict=True)
        ]
    else:
        hosts, workers = ["127.0.0.1"], 3
        servers = [start(framework, tmp_path / "host", UVICORN if setup == "uvicorn" else GUNICORN, hosts[0], port, workers)]
    url = balance(tmp_path, hosts, port)

    def await_starts(count):
        until(lambda: sum(server.output.count(STARTED) for server in servers) >= count, "the workers", timeout=180)

    def open_browser():
        context = browser.new_context(viewport={"width": 600, "height": 500}, reduced_motion="reduce")
        context.set_default_timeout(60_000)
        tabs.append(tab := TABS[framework](context, url))
        tab.use()

    await_starts(workers)
    tabs = []
    while len({tab.pid for tab in tabs}) < 3:
        assert len(tabs) < 6, [tab.pid for tab in tabs]
        open_browser()
    if setup == "hosts":
        stall(tabs[0].pid)
        time.sleep(15)
        os.kill(tabs[0].pid, signal.SIGCONT)
        for tab in tabs:
            tab.turn()
    for ended, number in enumerate([signal.SIGTERM, signal.SIGKILL], 1):
        victim = tabs[0].pid
        os.kill(victim, number)
        await_starts(workers + ended)
        for tab in tabs:
            if tab.pid == victim:
                tab.ready(other_than=victim)
            tab.turn()
    for tab in tabs:
        tab.context.close()
    assert [text for server in servers for text in server.tracebacks] == []
