"""Clusters of the program `scenes`, whose servers do the same steps in every language, and clients with replay.

cluster = Cluster("Rust", "Rust", KEEP=1)
first, second = cluster.servers
page = Page(cluster, first, "news")
page.drop()
first.say("news", "missed")
assert page.connect(second, "news") == ["complete"] and page.said == ["missed"]
"""

import contextlib
import os
import signal

import pytest
from harness import JsDriver, at_end, stall, until
from languages import PYTHON_MODES, metrics, start_servers
from web_servers import slow

# gevent shares its code with threads.
LANGUAGES = ["Rust", "Node.js", "asyncio", "threads", *slow("gevent")]
# For scenes that start their own servers and take seconds.
ONLY_RUST_QUICK = ["Rust", *slow("Node.js", *PYTHON_MODES)]
# Each language with each parser. Python has one implementation of MessagePack for all its modes.
SETUPS = [
    pytest.param(
        (language, parser),
        id=f"{language}-{parser}",
        marks=[pytest.mark.slow] * (language == "gevent" or (parser == "msgpack" and language in ("asyncio", "threads"))),
    )
    for language in ["Rust", "Node.js", "asyncio", "threads", "gevent"]
    for parser in ["default", "msgpack"]
]


class Cluster:
    """`KEEP=1` enables replay, which Python servers always have. `PARSER="msgpack"` selects that parser."""

    def __init__(self, *languages, **variables):
        self.language = languages[0]
        self.is_msgpack = variables.get("PARSER") == "msgpack"
        self.driver = JsDriver()
        self.servers = []
        self._variables = {"TEST_ROOMCAST_VERDICT_MS": 60_000, **variables}
        self.add(*languages)

    def add(self, *languages):
        """Returns once all servers are linked."""
        seeds = {"ROOMCAST_SEEDS": ",".join(server.process.listen for server in self.servers)} if self.servers else {}
        started = start_servers(*languages, program="scenes", others=len(self.servers), **self._variables, **seeds)
        self.servers = [*self.servers, *(Server(self, process) for process in started)]
        until(lambda: all(metrics(server).count('state="up"} 1') == len(self.servers) - 1 for server in self.servers))

    def shut_down(self, *servers):
        """Returns their exit codes."""
        self.servers = [server for server in self.servers if server not in servers]
        for server in servers:
            server.process.signal()
        return [server.process.wait() for server in servers]

    def clients(self, url, count, **options):
        clients = self.driver.connect(url, count, **{"transports": ["websocket"], "auth": {}, "msgpack": self.is_msgpack, **options})
        for client in clients:
            at_end(client.close)
        return clients

    def client(self, server, namespace="", **options):
        """Its `auth` may have the rooms to `join`, its `data`, `delayMs` between these joins and its connection, and `rejectMs`, after
        which the connect handler rejects it.
        """
        return self.clients(server.url + namespace, 1, **options)[0]


def describe(op, *rooms, sid="", way="", namespace="/", skip=(), **fields):
    """A step as the servers take it: see `Server.step`."""
    return {"op": op, "rooms": rooms, "sid": sid, "way": way, "namespace": namespace, "except": skip, "times": 1, **fields}


class Server:
    def __init__(self, cluster, process):
        self.process = process
        self.language, self.id, self.address, self.admin = process.language, process.id, process.address, process.admin
        self.url = f"http://{process.address}"
        self.control = cluster.client(self)

    def stall(self) -> None:
        """Stops all its processes, because gunicorn's worker is not the first one."""
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(pid) == self.process.pid:
                    stall(pid)

    def resume(self) -> None:
        if self.process.is_running():
            os.killpg(self.process.pid, signal.SIGCONT)

    def step(self, op, *rooms, **fields):
        """Has the application do one operation, and returns its result. `sid` names a client, and `way` one of the binding's APIs.

        - `emit`: emits `event` with each list of arguments in `messages`, `times` times, to the rooms except those in `skip`. The ways are
          `socket`, `local`, `volatile` in Node.js, `native` in Rust, and `ask`, which returns the number of acknowledgements.
        - `join`: by a command, or in the ways `socket` and `fetched`. Python has only one way.
        - `leave`, and `kick`, which also disconnects the client.
        - `disconnect`. This and `leave` also have the ways `fetched`, and `command` for the rooms' members, which is `close_room`
          in Python.
        - `last rooms`, in Python: those that the disconnect handler has seen, before and after the `lingerMs` in the client's `auth`.
        - `rejoin`: returns the result of each of the `calls`, which are lists of rooms, with `since` in Unix milliseconds. The way
          `unawaited`, which Python lacks, returns the client's rooms and the number of local members right after the call.
        - `results`: those of the `calls` in the client's `auth`, once all have returned.
        - `rooms`: those of a local client, or `None` if it has gone.
        - `count`: the members of a room in the cluster, by each API that can tell.
        - `flush`.
        """
        return self.control.call("step", describe(op, *rooms, **fields))

    def steps(self, *steps):
        """Has one handler take several steps from `describe`, without a pause."""
        self.control.call("steps", steps)

    def say(self, room, *values, event="said", **fields):
        """Emits each value to a room."""
        return self.step("emit", room, event=event, messages=[[value] for value in values], **fields)


class Page:
    """An official client with `keepUp`, which has joined some rooms with `rejoin`."""

    def __init__(self, cluster, server, *rooms, namespace="/", place="handler", in_loop=False, **options):
        self.client = cluster.client(server, namespace, replay=True, autoConnect=False, wait=False, **options)
        self.namespace = namespace
        assert self.connect(server, *rooms, place=place, in_loop=in_loop) == ["complete"] * len(rooms)
        assert set(self.results) == {"complete"} and self.verdicts(None) == ["complete"]

    def connect(self, server, *rooms, place="handler", in_loop=False, since=None):
        """Returns the client's verdict for each room. `results` has what the server's calls of `rejoin` have returned.

        The `place` of these calls is the connect `handler`, a later `event`, or a `middleware` in Node.js.
        """
        fields = {"calls": [[room] for room in rooms] if in_loop else [rooms], "since": since}
        self.open(server, {} if place == "event" else {"place": place, **fields})
        self.results = self.step("rejoin", **fields) if place == "event" else until(lambda: self.step("results"), "the end of `rejoin`")
        until(lambda: all(self.verdicts(room) for room in [None, *rooms]), lambda: self.client.events[self._first :][-20:])
        return [self.verdicts(room)[-1] for room in rooms]

    def open(self, server, auth):
        """Connects without waiting for any verdict."""
        self.server = server
        self._first = len(self.client.events)
        self.client.live.clear()
        self.client.reconnect(server.url, auth)

    def step(self, op, *rooms, **fields):
        """A step of its server, for this client."""
        return self.server.step(op, *rooms, sid=self.client.sid, namespace=self.namespace, **fields)

    def drop(self):
        """Breaks the connection, and waits until the server has noticed."""
        self.client.drop()
        until(lambda: self.step("rooms") is None, "the end of the old socket")

    def verdicts(self, room):
        """Those of this connection: `complete`, a reason, or `left`. The room `None` is the whole namespace."""
        found = [args for name, args in self.client.events[self._first :] if name == "rejoined" and args[0] == room]
        return ["left" if args[1] is None else "complete" if args[2] else args[3] for args in found]

    @property
    def said(self):
        return self.client.received("said")

    def receives(self, count):
        """All messages, once there are at least so many."""
        until(lambda: len(self.said) >= count, lambda: f"{count} messages instead of {self.said[-20:]}")
        return self.said
