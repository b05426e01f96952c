"""A client with threads, which moves from the chat server in its first argument to the second."""

import os
import queue
import sys
from pathlib import Path

import roomcast
import socketio

first, second = sys.argv[1:]
user = os.urandom(4).hex()
said, verdicts, lists = queue.Queue(), queue.Queue(), queue.Queue()

reader = roomcast.keep_up(socketio.Client(), max_payload=100_000)
end_list = roomcast.list_presence(reader, "people", lambda people, room: lists.put((room, people.get(user))), namespace="/")
reader.on("said", said.put)


@reader.event
def rejoined(room, ticket, is_complete, reason):
    if room == "lobby":
        verdicts.put((type(ticket), is_complete, reason))


def until(events, expected):
    while events.get(timeout=60) != expected:
        pass


reader.connect(first, auth={"user": user}, transports=["websocket"], wait_timeout=60)
assert verdicts.get(timeout=60) == (str, True, None)
until(lists, ("lobby", 1))

with roomcast.client.keep_up(socketio.SimpleClient()) as writer:
    writer.connect(first, auth={"user": user}, transports=["websocket"], wait_timeout=60)
    until(lists, ("lobby", 2))
    end_list()
    reader.disconnect()
    writer.call("say", f"missed by {user}")
    reader.connect(second, auth={"user": user}, transports=["websocket"], wait_timeout=60)
    assert verdicts.get(timeout=60) == (str, True, None)
    writer.call("say", f"last for {user}")
    assert [said.get(timeout=60), said.get(timeout=60)] == [f"missed by {user}", f"last for {user}"]
reader.shutdown()
print("kept up with", Path(roomcast.__file__).resolve().parent)
