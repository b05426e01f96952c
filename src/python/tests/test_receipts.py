"""A WSGI server confirms a forwarded poll whether or not anything calls `close`, but not one whose response is lost."""

import contextlib
import json

import pytest
from harness import DEADLINE_SECONDS, at_end, cluster_name, serve
from web_servers import Link, slow

ENV = {"ROOMCAST_CLUSTER": cluster_name("receipts")}
FORWARDERS = {
    "threads": ["gunicorn", "--threads=10"],
    "gevent": ["gunicorn", "--worker-class=gevent"],
    "uvicorn": ["uvicorn", "--interface=wsgi"],
    "granian": ["granian", "--interface=wsgi", "--blocking-threads=10"],
    "uwsgi": ["uwsgi", "--threads=10"],
}


def start(name):
    kind, *args = FORWARDERS[name]
    server = serve(kind, "middleware:app", *args, env={**ENV, "ASYNC_MODE": "gevent" if name == "gevent" else "threading"})
    # Some web servers join at their first request.
    server.get("/plain/socket.io/?EIO=4&transport=polling")
    return server


@pytest.fixture(scope="module")
def owner():
    return start("threads")


@pytest.fixture(scope="module", params=["threads", "uvicorn", *slow("gevent", "granian", "uwsgi")])
def forwarder(request, owner):
    return start(request.param)


class Session:
    """Its polls have no parameter `t`, so only a receipt tells a new one from a retry."""

    def __init__(self, owner):
        self.owner = owner
        self.query = ""
        self.query = "&sid=" + json.loads(self.fetch(owner).text[1:])["sid"]
        self.send("40")
        assert self.fetch(owner).text.startswith("40")

    def request(self, server, middleware="plain", body=None):
        link = Link("127.0.0.1", server.port, DEADLINE_SECONDS)
        at_end(link.close)
        link.request("POST" if body else "GET", f"/{middleware}/socket.io/?EIO=4&transport=polling{self.query}", body)
        return link

    def fetch(self, *args, **kwargs):
        with contextlib.closing(self.request(*args, **kwargs)) as link:
            response = link.getresponse()
            response.text = response.read().decode()
            return response

    def send(self, packet):
        assert self.fetch(self.owner, body=packet).status == 200


@pytest.mark.parametrize("middleware", ["plain", "streaming", *slow("collecting", "indexing")])
def test_a_session_lasts_through_forwarded_polls(owner, forwarder, middleware):
    session = Session(owner)
    for number in range(3):
        session.send(f'421["echo",{number}]')
        assert session.fetch(forwarder, middleware).text == f"431[{number}]"


@pytest.mark.parametrize("middleware", ["dropping", *slow("holding", "closing")])
def test_a_response_that_is_not_passed_on_ends_the_session(owner, forwarder, middleware):
    session = Session(owner)
    session.send('421["echo","lost"]')
    held = forwarder.output.count("holds a response")
    poll = session.request(forwarder, middleware)
    if middleware == "dropping":
        assert poll.getresponse().read() == b""
    else:
        forwarder.wait_for("holds a response", held + 1)
    session.send('422["echo","next"]')
    assert session.fetch(owner).status == 400
