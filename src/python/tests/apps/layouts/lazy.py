"""Builds the application that a request's header X-Layout names at its first use, and for each X-Tenant if the layout has tenants.

The layouts share this process, so each has a factory on a line of its own.
"""

import functools
import json
import logging
import os
import types
from concurrent.futures import ThreadPoolExecutor

import roomcast
import socketio
from flask import Flask
from flask_socketio import SocketIO

logging.basicConfig(level=logging.INFO)
extension = SocketIO()
state = types.SimpleNamespace()
tenants = {}


def factory(layout):
    source = "lambda *_: WSGIApp(Server(async_mode='threading', client_manager=Manager()))"
    return eval(compile(source, layout, "eval"), {**vars(socketio), "__name__": __name__, "Manager": roomcast.Manager})


def once(name, build):
    if name not in globals():
        globals()[name] = build()
    return globals()[name]


def started(site):
    site.engineio_app.manager.start()
    return site


def create_flask():
    site = Flask(__name__)
    manager = roomcast.Manager()
    extension.init_app(site, async_mode="threading", client_manager=manager)
    site.get("/members")(lambda: manager.members())
    return site


def on_a_thread(build):
    with ThreadPoolExecutor() as pool:
        return pool.submit(build).result()


class Slotted:
    __slots__ = ["built"]

    def get(self):
        self.built = getattr(self, "built", None) or factory("slot")()
        return self.built


class Singleton:
    built = None
    tenants = {}  # noqa: RUF012

    @classmethod
    def get(cls):
        cls.built = cls.built or factory("class")()
        return cls.built


def lazily(build):
    built = None

    def get():
        nonlocal built
        built = built or build()
        return built

    return get


def newest(layout, site):
    setattr(state, layout, site)
    return site


def stored(layout, table, tenant):
    if (layout, tenant) not in table:
        table[layout, tenant] = newest(layout, factory(layout)())
    return table[layout, tenant]


def hidden(tenant, known={}):  # noqa: B006
    return stored("hidden", known, tenant)


def stored_after_its_start(tenant):
    if tenant not in tenants:
        tenants[tenant] = started(newest("late", factory("late")()))
    return tenants[tenant]


slotted = Slotted()
closure = lazily(factory("closure"))
bounded = functools.lru_cache(factory("bounded"))
unbounded = functools.cache(factory("unbounded"))
by_name = functools.lru_cache(factory("by_name"))
SINGLE = {
    "global": lambda _: once("plain", factory("global")),
    "thread": lambda _: once("threaded", lambda: on_a_thread(factory("thread"))),
    "started": lambda _: once("early", lambda: started(factory("started")())),
    "flask": lambda _: once("flask_site", create_flask),
    "slot": lambda _: slotted.get(),
    "class": lambda _: Singleton.get(),
    "closure": lambda _: closure(),
    "bounded": lambda _: bounded(),
    "unbounded": lambda _: unbounded(),
}
TENANTS = {
    "dict": lambda tenant: stored("dict", tenants, tenant),
    "class_dict": lambda tenant: stored("class_dict", Singleton.tenants, tenant),
    "hidden": hidden,
    "by_name": lambda tenant: newest("by_name", by_name(tenant)),
    "late": stored_after_its_start,
    "variables": lambda tenant: once(tenant, factory("variables")),
}


def app(environ, start_response):
    if environ["PATH_INFO"].startswith("/app/"):
        start_response("200 OK", [])
        return [json.dumps({"pid": os.getpid()}).encode()]
    site = (SINGLE | TENANTS)[environ["HTTP_X_LAYOUT"]](environ["HTTP_X_TENANT"])
    server = extension.server if isinstance(site, Flask) else site.engineio_app
    server.on("say", lambda _, text: server.emit("said", text))
    server.on("members", lambda _: len(server.manager.members()))
    return site(environ, start_response)
