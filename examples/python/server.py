"""A chat server with FastAPI that is one of many. Its workers on one machine need no settings:

    pip install --requirement requirements.txt ../../src/python
    uvicorn server:app --workers 2
    curl --json '{"text": "hello"}' http://localhost:8000/messages

ROOMCAST_STATUS=127.0.0.1:9001 adds the dashboard, metrics and probes. The folder `kubernetes` has the manifests.
"""

import logging
from pathlib import Path
from typing import Annotated, Any

import roomcast
import socketio
from fastapi import Body, FastAPI, HTTPException
from fastapi.responses import FileResponse

ROOM = "lobby"
MAX_NAME_LENGTH = 40
MAX_TEXT_LENGTH = 1000

logging.basicConfig(level=logging.INFO, format="%(levelname)s [%(process)d] %(name)s: %(message)s")
# Without a level of their own, these add a second handler.
for library in ("engineio.server", "socketio.server"):
    logging.getLogger(library).setLevel(logging.ERROR)

# Under uvicorn, a worker joins the cluster when it starts. After SIGTERM, its clients move to other workers a few at a time.
manager = roomcast.AsyncManager(keep_missed=True)
# Pushes the room's list of names to its clients, where `listPresence` reads it.
manager.inform_presence("people", ROOM, key="name")
sio = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
api = FastAPI(title="Chat")
app = socketio.ASGIApp(sio, api)


@sio.event
async def connect(sid: str, environ: dict[str, Any], auth: object = None) -> None:
    # An application would take the name from a verified token.
    name = auth.get("name") if isinstance(auth, dict) else None
    if not (isinstance(name, str) and name.isprintable() and 0 < len(name) <= MAX_NAME_LENGTH):
        raise socketio.exceptions.ConnectionRefusedError(f"expected a name of 1 to {MAX_NAME_LENGTH} printable characters")
    manager.set_data(sid, {"name": name})
    # Joins, and replays what the page has missed while it reconnected.
    await manager.rejoin(sid, ROOM)


@sio.event
async def say(sid: str, text: object = None, *_: object) -> None:
    if isinstance(text, str):
        # To the members of the room on every worker.
        await sio.emit("said", text[:MAX_TEXT_LENGTH], to=ROOM)


@sio.event
async def post(sid: str, text: object = None, *_: object) -> bool:
    """Like `say`, but the answer `True` means that the message survives the failure of this worker's machine."""
    await say(sid, text)
    try:
        await manager.flush(timeout=5)
    except roomcast.LostError:
        return False
    return isinstance(text, str)


@api.post("/messages", status_code=204)
async def post_message(text: Annotated[str, Body(embed=True, max_length=MAX_TEXT_LENGTH)]) -> None:
    """Sends a message to the room. Like the chat itself, it is open to everyone."""
    await sio.emit("said", text, to=ROOM)


@api.get("/people")
async def get_people() -> list[str]:
    """The names in the room, on all workers."""
    try:
        clients = await manager.clients(ROOM)
    except roomcast.IncompleteError as error:
        raise HTTPException(503, "some servers have not responded: try again") from error
    return sorted({client.data["name"] for client in clients})


@api.get("/", include_in_schema=False)
async def get_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))
