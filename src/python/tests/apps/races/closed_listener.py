"""gunicorn's gevent worker handles an accepted connection only after it has closed its listener."""

import gevent
from gunicorn.workers.ggevent import GeventWorker

handle = GeventWorker.handle


def handle_late(self, listener, client, address):
    print("the connection waits")
    while listener.fileno() != -1:
        gevent.sleep(0.01)
    handle(self, listener, client, address)


GeventWorker.handle = handle_late


def app(environ, start_response):
    start_response("204 No Content", [])
    return []
