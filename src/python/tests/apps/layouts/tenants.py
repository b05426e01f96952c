"""Has no manager until a request names a tenant. BUILD says how each tenant's application is built then."""

import importlib
import json
import os
from concurrent.futures import ThreadPoolExecutor

import roomcast
import socketio

tenants = {}


def create(cluster=None):
    return socketio.Server(async_mode="threading", client_manager=roomcast.Manager(cluster=cluster))


def build(name):
    kind = os.environ["BUILD"]
    if kind == "import":
        return importlib.import_module(f"layouts.tenant_{name}").sio
    if kind == "pool":
        with ThreadPoolExecutor() as pool:
            return pool.submit(create).result()
    return create(name if kind == "named" else None)


def app(environ, start_response):
    action, name = environ["PATH_INFO"].split("/")[2:]
    members = None
    if action == "open":
        sio = tenants[name] = tenants.get(name) or build(name)
        # This makes it a server.
        sio.manager.watch_presence_count("lobby")
        members = len(sio.manager.members())
    start_response("200 OK", [])
    return [json.dumps({"pid": os.getpid(), "members": members}).encode()]
