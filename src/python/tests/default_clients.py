"""Official JavaScript clients with their default transports, which a test drives packet by packet: see `default_clients.mjs`."""

import json
import re
import urllib.parse

from harness import TESTS, Process, until

# The message that asks for a client's route. The answer comes after its upgrade.
ASK_ROUTE = "route"
# The options of a client whose frames have the lengths of their messages.
UNCOMPRESSED = {"perMessageDeflate": False}


class DefaultClients:
    def __init__(self):
        process = Process("node", TESTS / "default_clients.mjs")
        self.port = int(until(lambda: re.search(r"port=(\d+)", process.output), lambda: process.output)[1])

    def target(self, owner: str, via: str, **options: object) -> str:
        """A WebSocket to this path starts a client with its session at the URL `owner`, and its own WebSocket at `via`."""
        return "/" + urllib.parse.quote(json.dumps({"owner": owner, "via": via, **options}), safe="")


def assert_route(answer: str, via: str) -> None:
    assert json.loads(answer) == {"transports": ["polling", "websocket"], "url": via.replace("http", "ws", 1)}
