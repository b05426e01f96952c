"""A WSGI application behind the middleware that the first part of a request's path names."""

import os
import time

import roomcast
import socketio

sio = socketio.Server(async_mode=os.environ.get("ASYNC_MODE", "threading"), client_manager=roomcast.Manager(), ping_interval=300)
sio.on("echo", lambda _, value: value)
plain = socketio.WSGIApp(sio)


def collecting(environ, start_response):
    return [b"".join(plain(environ, start_response))]


def streaming(environ, start_response):
    for chunk in plain(environ, start_response):  # noqa: UP028, because `yield from` would pass `close` on
        yield chunk


def indexing(environ, start_response):
    return [plain(environ, start_response)[0]]


def dropping(environ, start_response):
    plain(environ, start_response)
    return []


def holding(environ, start_response):
    collecting(environ, start_response)
    hold()


def closing(environ, start_response):
    body = plain(environ, start_response)
    list(body)
    body.close()
    hold()


def hold():
    print("holds a response", flush=True)
    time.sleep(300)


def app(environ, start_response):
    _, name, path = environ["PATH_INFO"].split("/", 2)
    return globals()[name]({**environ, "PATH_INFO": f"/{path}"}, start_response)
