"""A page for the manual's NiceGUI recipe. Each label has its name as a class."""

import hashlib
import os
import secrets
from pathlib import Path

from nicegui import app, ui


@ui.page("/checked", response_timeout=60)
async def checked():
    def count(name, storage):
        storage[name] = storage.get(name, 0) + 1
        labels[name].text = str(storage[name])

    async def on_upload(event):
        labels["upload"].text = hashlib.sha256(await event.file.read()).hexdigest()

    def download():
        path = Path(f"report-{secrets.token_hex(4)}.txt")
        path.write_text("report")
        ui.download.file(path)

    labels = {name: ui.label("0").classes(f"t-{name}") for name in ("pid", "clicks", "upload", "user", "tab", "ready")}
    labels["pid"].text, own = str(os.getpid()), {}
    ui.button("click", on_click=lambda: count("clicks", own))
    ui.button("download", on_click=download)
    ui.upload(on_upload=on_upload, auto_upload=True)
    await ui.context.client.connected(timeout=60)
    count("user", app.storage.user)
    count("tab", app.storage.tab)
    count("ready", own)
