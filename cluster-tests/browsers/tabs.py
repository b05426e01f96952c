"""A user's tab with `nicegui_page.py` or `chat.py`. Each method fails unless the page shows the right result."""

import hashlib
import os
import re
import secrets
from pathlib import Path

FILE = {"name": "data.txt", "mimeType": "text/plain", "buffer": os.urandom(1_500_000).hex().encode()}
DIGEST = hashlib.sha256(FILE["buffer"]).hexdigest()
KEEP_SOCKET = "window.WebSocket = class extends WebSocket { constructor(...args) { super(...args); window.lastSocket = this; } }"


class Tab:
    def __init__(self, context, url):
        self.context, self.url, self.loads = context, url, 0
        self.page = context.new_page()
        self.page.add_init_script(KEEP_SOCKET)
        self.page.on("load", lambda _: setattr(self, "loads", self.loads + 1))
        self.page.goto(url + self.path, wait_until="commit")
        self.ready()

    def use(self):
        for step in (self.turn, self.upload, self.download, self.reconnect, self.use_second_tab):
            step()


class NiceGui(Tab):
    path = "/checked"

    def shows(self, name, text):
        self.page.locator(f".t-{name}", has_text=re.compile(f"^{text}$")).wait_for()

    def ready(self, other_than=0):
        self.shows("pid", rf"(?!{other_than}$)\d+")
        self.shows("ready", 1)
        self.pid, self.turns = int(self.page.inner_text(".t-pid")), 0

    def turn(self):
        self.page.get_by_role("button", name="click").dispatch_event("click")
        self.turns += 1
        self.shows("clicks", self.turns)

    def upload(self):
        self.page.set_input_files("input[type=file]", FILE)
        self.shows("upload", DIGEST)

    def download(self):
        with self.page.expect_download() as started:
            self.page.get_by_role("button", name="download").dispatch_event("click")
        assert Path(started.value.path()).read_text() == "report"

    def reconnect(self):
        self.page.evaluate("new Promise((done) => { socket.once('connect', done); socket.io.engine.close(); })")
        self.turn()

    def use_second_tab(self):
        assert self.loads == 1
        self.page.reload(wait_until="commit")
        self.ready()
        self.shows("tab", 2)
        second = NiceGui(self.context, self.url)
        second.shows("user", 3)
        second.page.close()


class Chainlit(Tab):
    path = "/chat/"

    def ready(self, other_than=0):
        greeting = self.page.get_by_text(re.compile(rf"hello from (?!{other_than}(?!\d))")).last
        self.pid, self.turns = int(greeting.inner_text().split()[-1]), 0

    def turn(self, ending=""):
        self.turns += 1
        self.page.wait_for_function("lastSocket.readyState === WebSocket.OPEN")
        self.page.fill("#chat-input", word := secrets.token_hex(4))
        self.page.locator("#chat-submit:enabled").dispatch_event("click")
        self.page.get_by_text(f"reply to {word} is turn {self.turns} {ending}".strip()).wait_for()

    def upload(self):
        with self.page.expect_response(re.compile("/project/file")) as response:
            self.page.set_input_files("#upload-button-input", FILE)
        assert response.value.ok
        # The page shows nothing when it has attached the file.
        self.page.wait_for_timeout(1000)
        self.turn(DIGEST[:12])

    def download(self):
        link = self.page.locator("a", has_text="report.txt").last.get_attribute("href")
        assert self.page.evaluate("(link) => fetch(link).then((it) => it.text())", link) == "report"

    def reconnect(self):
        with self.page.expect_websocket():
            self.page.evaluate("lastSocket.close()")
        self.turn()

    def press(self):
        with self.page.expect_response(re.compile("/project/action")) as response:
            self.page.get_by_role("button", name="Press").last.dispatch_event("click")
        assert response.value.ok

    def use_second_tab(self):
        self.press()
        second = Chainlit(self.context, self.url)
        self.press()
        self.reconnect()
        second.page.close()
