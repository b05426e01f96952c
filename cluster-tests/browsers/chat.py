"""A chat for the manual's Chainlit recipe."""

import hashlib
import os
from pathlib import Path

import chainlit as cl


@cl.on_chat_start
async def start():
    cl.user_session.set("turns", 0)
    await cl.Message(f"hello from {os.getpid()}", actions=[cl.Action(name="press", label="Press", payload={})]).send()


@cl.action_callback("press")
async def press(_):
    await cl.Message("pressed").send()


@cl.on_message
async def reply(message):
    cl.user_session.set("turns", turns := cl.user_session.get("turns") + 1)
    digests = [hashlib.sha256(Path(file.path).read_bytes()).hexdigest()[:12] for file in message.elements]
    files = [cl.File(name="report.txt", content=b"report", display="inline")] if digests else []
    await cl.Message(f"reply to {message.content} is turn {turns} {' '.join(digests)}", elements=files).send()
