"""Web servers with one worker each in one cluster, so that a test chooses the route of its clients."""

import re
import urllib.request

from harness import DEADLINE_SECONDS, JsClient, free_port, js_clients, serve, until


def cluster_variables(count: int) -> list[dict[str, str]]:
    first = free_port(count)
    shared = {"ROOMCAST_SECRET": "5f" * 32, "ROOMCAST_SEEDS": f"127.0.0.1:{first}"}
    return [{**shared, "ROOMCAST_LISTEN": f"127.0.0.1:{first + number}"} for number in range(count)]


class Worker:
    def __init__(self, *command: str, **env: str) -> None:
        self._status = f"127.0.0.1:{free_port()}"
        self.server = serve(*command, env={**env, "ROOMCAST_STATUS": self._status})

    def page(self, path: str) -> str:
        with urllib.request.urlopen(f"http://{self._status}{path}", timeout=DEADLINE_SECONDS) as response:
            return response.read().decode()

    def deliveries(self) -> dict[str, float]:
        found = re.findall(r'^roomcast_client_deliveries_total{.*path="(\w+)".*} (.*)$', self.page("/metrics"), re.M)
        return {path: float(count) for path, count in found}

    def default_clients(self, count: int, via: "Worker | None" = None) -> list[JsClient]:
        """Returns after their upgrade. Their WebSockets reach `via`."""
        clients = js_clients(self.server.url, count, transportOptions={"websocket": {"port": (via or self).server.port}})
        until(lambda: all(client.transport == "websocket" for client in clients), lambda: clients)
        # The server has then read the upgrade packet.
        for result in [client.begin_call("join", "all") for client in clients]:
            result()
        return clients

    def wait_for_link(self, other: "Worker") -> None:
        def forwards() -> bool:
            session = re.search(r'"sid":"(.*?)"', self.server.get(path))[1]
            try:
                urllib.request.urlopen(f"{other.server.url}{path}&sid={session}", b"1", DEADLINE_SECONDS).close()
            except OSError:
                return False
            return True

        path = "/socket.io/?EIO=4&transport=polling"
        until(forwards)
