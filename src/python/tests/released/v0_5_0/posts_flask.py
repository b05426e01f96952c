"""The chat server with Flask-SocketIO, and what 0.5.0 added. This file is never edited: everything it uses is promised to users."""

from decimal import Decimal

import roomcast
from chat_flask import app, manager, sio
from flask import request

__all__ = ["app"]


@sio.event
def post(text, timeout):
    sio.emit("said", text, to="lobby")
    try:
        manager.flush(timeout=timeout)
    except roomcast.LostError as error:
        return {"missing": error.missing}
    return "stored"


@sio.event
def rejoin_several(rooms):
    return bool(manager.rejoin(request.sid, tuple(rooms)))


@sio.event
def say_to_numbers(number):
    sio.emit("said", "decimal", to=Decimal(number))
    sio.emit("said", "range", to=range(number, number + 2))
