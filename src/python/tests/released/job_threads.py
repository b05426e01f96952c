"""A job, which emits 0 to 9 as its argument's event in the cluster `chat`."""

import os
import sys
import threading
from pathlib import Path

import roomcast

event = sys.argv[1]
manager = roomcast.Manager(write_only=True, cluster="chat", keep_missed=True)
manager.emit(event, 0, to="lobby")

clients = manager.clients("lobby", timeout=60)
assert manager.count("lobby", timeout=60) == len(clients) > 0
answers = manager.call_servers("divide", [1, 2], timeout=60)
assert all(answers[client.server] == 0.5 for client in clients), answers
manager.emit_to_servers("note", event)
for client in clients:
    answered = threading.Event()
    manager.emit("question", event, to=client.sid, callback=lambda answer, answered=answered: answer == event and answered.set())
    assert answered.wait(60)
try:
    manager.watch_presence("lobby")
except roomcast.Error:
    pass
else:
    sys.exit("a job has watched presence")

batching = roomcast.Manager(write_only=True, cluster="chat", keep_missed=True, auto_flush=False)
for number in range(1, 10):
    batching.emit(event, number, room="lobby")
batching.flush()
print("flushed with", Path(roomcast.__file__).resolve().parent, flush=True)
# Job runners end their processes without notice.
os._exit(0)
