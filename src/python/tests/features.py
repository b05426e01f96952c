"""Clusters of `apps/features.py`."""

import os

from harness import free_port, js_clients, serve, until

WEB_SERVERS = {"asgi": ["uvicorn"], "threading": ["gunicorn", "--threads", "100"], "gevent": ["gunicorn", "--worker-class", "gevent"]}


class Cluster:
    """Each server has a `control` client, whose `do` event calls a function of the application or a method of its manager."""

    def __init__(self, *modes, **env):
        self.first_port = free_port(8)
        self.env = {"ROOMCAST_SECRET": os.urandom(32).hex(), "ROOMCAST_SEEDS": f"127.0.0.1:{self.first_port}-{self.first_port + 7}", **env}
        self.options = {"msgpack": env.get("SERIALIZER") == "msgpack"}
        self.servers = []
        for server in [self.launch(mode) for mode in modes]:
            self.attach(server)
        for server in self.servers:
            until(lambda server=server: [member["state"] for member in server.do("members")] == ["live"] * len(modes))

    def launch(self, mode, **env):
        number = len(self.servers)
        own = {"MODE": mode, "ROOMCAST_ID": f"s{number}", "ROOMCAST_LISTEN": f"127.0.0.1:{self.first_port + number}"}
        kind, *args = WEB_SERVERS[mode]
        self.servers.append(serve(kind, "features:app", *args, env={**self.env, **own, **env}, wait=False))
        self.servers[-1].id = own["ROOMCAST_ID"]
        return self.servers[-1]

    def attach(self, server):
        server.control = self.client(server.wait_until_listening(), transports=["websocket"])
        server.do = lambda *args: server.control.call("do", *args)
        return server

    def client(self, server, **options):
        return js_clients(server.url, **self.options, **options)[0]


def verdicts(client, room):
    """The reason of each `rejoined` event for a room, which is `None` for a complete replay."""
    return [None if args[2] else args[3] for name, args in client.events.copy() if name == "rejoined" and args[0] == room]
