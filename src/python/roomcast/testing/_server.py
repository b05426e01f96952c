"""One incarnation of a server: its ports, its program, and what its status port reports.

A restart creates a new `Server`.
"""

import contextlib
import dataclasses
import http.client
import json
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from ._hosts import DOMAIN_VARIABLE, Host
from ._launch import Launch
from ._program import Program
from ._relay import HOST, Relay
from ._trace import Trace

POLL_SECONDS = 0.1
KNOCK_SECONDS = 1
# The requests of a server that is frozen or still starts end with its process.
REQUEST_SECONDS = 600
NO_MANAGER = (
    "give its Socket.IO server `client_manager=roomcast.AsyncManager()`, or `roomcast.Manager()` "
    "with threads or gevent"
)
OWN_SETTINGS = (
    "its manager must take `id`, `listen`, `advertise` and `seeds` from the ROOMCAST_* variables"
)


@dataclasses.dataclass(frozen=True)
class Report:
    """A response of `/status`."""

    asked_at: float
    why_not_ready: str | None
    # The state and the advertised address of each member, and the peers to which a link is up.
    states: dict[str, str]
    addresses: dict[str, str]
    linked: set[str]
    lost: dict[str, int]


class Server:
    def __init__(
        self,
        number: int,
        host: Host | None,
        launch: Launch,
        path: str,
        relay: Relay,
        trace: Trace,
        seeds: Sequence[str],
        env: Mapping[str, str],
    ):
        self.id = f"s{number}"
        self.host = host
        self.is_frozen = False
        # Whether the test has ended it, or is about to.
        self.is_ending = False
        self.report: Report | None = None
        self._problem: str | None = None
        self._is_serving = False
        self._response = ""
        self._path = path
        self._relay = relay
        self._trace = trace
        self._ended = threading.Event()
        self._reserved = contextlib.ExitStack()
        with contextlib.ExitStack() as undo:
            undo.push(self._reserved)
            self._port = self._reserve_tcp_port()
            self._status_port = self._reserve_two_tcp_ports()
            self._inside = self._free_udp_port()
            self.url = f"http://{HOST}:{self._port}"
            self.address = relay.attach(number, self._inside, host.ip if host else HOST)
            undo.callback(relay.detach, self._inside)
            own = {
                **env,
                "HTTP": f"{HOST}:{self._port}",
                "PORT": str(self._port),
                "ROOMCAST_ID": self.id,
                "ROOMCAST_ADVERTISE": self.address,
                "ROOMCAST_SEEDS": ",".join([self.address, *seeds]),
                # A further worker takes the second ports, and is noticed there.
                "ROOMCAST_LISTEN": f"{HOST}:{self._inside}-{self._inside + 1}",
                "ROOMCAST_STATUS": f"{HOST}:{self._status_port}-{self._status_port + 1}",
            }
            if host:
                own[DOMAIN_VARIABLE] = host.name
            self.program = Program(launch.command(own), launch.cwd, launch.env(own))
            undo.pop_all()
        trace.add(self.id, f"starts at {self.url}" + (f", on the host {host.name}" if host else ""))
        for target in (self._knock, self._watch):
            threading.Thread(target=target, name=f"roomcast {self.id}", daemon=True).start()

    def problem(self) -> str | None:
        """Why no wait can succeed."""
        if self.program.exit_code is not None:
            return f"{self.id} has ended by itself, with the exit code {self.program.exit_code}"
        return self._problem

    def why_not_ready(self) -> str | None:
        report = self.report
        if report is None and self._response:
            return (
                f"{self.id} has not joined the cluster, and responds with {self._response} at "
                f"{self._path}. If Socket.IO is elsewhere, "
                f"pass `socketio_path`. If it does not use roomcast, {NO_MANAGER}"
            )
        if report and report.why_not_ready:
            return f"{self.id} is not ready: {report.why_not_ready}"
        if report is None or not self._is_serving:
            return (
                f"{self.id} does not serve {self.url}: its command must listen on the port in "
                "$PORT, or the address in $HTTP"
            )
        return None

    def kill(self) -> None:
        """Nothing more reaches the others."""
        self.is_ending = True
        if not self._ended.is_set():
            self._ended.set()
            self.program.signal_all(signal.SIGKILL)
            self._relay.detach(self._inside)
            self._reserved.close()

    def _reserve_tcp_port(self, wanted: int = 0) -> int:
        holder = self._reserved.enter_context(socket.socket())
        holder.bind((HOST, wanted))
        port: int = holder.getsockname()[1]
        if sys.platform == "linux":
            # Linux now gives the port to nobody else, but lets a web server listen on it.
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            holder.close()
        return port

    def _reserve_two_tcp_ports(self) -> int:
        while True:
            port = self._reserve_tcp_port()
            with contextlib.suppress(OSError, OverflowError):
                self._reserve_tcp_port(port + 1)
                return port

    def _free_udp_port(self) -> int:
        """A UDP port cannot be reserved.

        This one is below the ephemeral range, and parallel tests derive theirs from other TCP
        ports.
        """
        while True:
            port = 2000 + self._reserve_two_tcp_ports() % 30_000
            with socket.socket(type=socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
                probe.bind((HOST, port))
                return port

    def _knock(self) -> None:
        """Sends a request that opens no session.

        Under some web servers, only a request makes the manager join the cluster.
        """
        # Each response may add a line to the server's output.
        while not self._ended.wait(KNOCK_SECONDS if self._response else POLL_SECONDS):
            response = _request(self._port, "OPTIONS", f"{self._path}?EIO=4&transport=websocket")
            if response is None:
                continue
            self._is_serving = True
            if _request(self._status_port, "GET", "/startupz"):
                return
            # A manager has joined before Engine.IO responds.
            if response == (200, b"OK") or b"Invalid transport" in response[1]:
                self._problem = f"{self.id} does not use roomcast: {NO_MANAGER}"
                return
            self._response = f"the status {response[0]}"

    def _watch(self) -> None:
        while not self._ended.wait(POLL_SECONDS):
            asked_at = time.monotonic()
            response = _request(self._status_port, "GET", "/status")
            if response and response[0] == 200 and not self._ended.is_set():
                self._update(asked_at, json.loads(response[1]))

    def _update(self, asked_at: float, status: Any) -> None:
        report = Report(
            asked_at=asked_at,
            why_not_ready=status["why_not_ready"],
            states={member["id"]: member["state"] for member in status["members"]},
            addresses={member["id"]: member["address"] for member in status["members"]},
            linked={link["peer"] for link in status["links"] if link["state"] == "up"},
            lost={
                "to": status["counters"]["lost_sent"],
                "from": status["counters"]["lost_received"],
            },
        )
        if _request(self._status_port + 1, "GET", "/startupz"):
            self._problem = (
                f"{self.id} has several workers: start one for each server, and more servers "
                "instead"
            )
        elif (
            status["node"] != self.id or report.addresses.get(self.id, self.address) != self.address
        ):
            self._problem = f"{self.id} has settings of its own: {OWN_SETTINGS}"
        before = self.report
        for member, state in report.states.items():
            if member == self.id:
                continue
            if before is None or before.addresses.get(member) != report.addresses[member]:
                self._trace.add(self.id, f"has met {member}")
            elif before.states[member] != state:
                self._trace.add(self.id, f"{member} is {state}")
        for direction, count in report.lost.items():
            if (new := count - (before.lost[direction] if before else 0)) > 0:
                self._trace.add(self.id, f"lost {new} messages {direction} other servers")
        self.report = report


def _request(port: int, method: str, path: str) -> tuple[int, bytes] | None:
    with contextlib.closing(
        http.client.HTTPConnection(HOST, port, timeout=REQUEST_SECONDS)
    ) as connection:
        try:
            connection.request(method, path)
            with connection.getresponse() as response:
                return response.status, response.read()
        except (OSError, http.client.HTTPException):
            return None
