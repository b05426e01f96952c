"""Relays the packets between the servers, and applies the fault rules.

The servers know each other only by the relay's ports.
"""

import contextlib
import dataclasses
import heapq
import itertools
import random
import selectors
import socket
import threading
import time

HOST = "127.0.0.1"
MAX_PACKET_BYTES = 65_507
# Beyond this, delayed packets are lost, as in a router.
MAX_DELAYED_BYTES = 64 << 20
# Beyond this, the emitter that came first loses its socket, and gets a new one with its next
# packet.
MAX_EMITTERS = 64


@dataclasses.dataclass(frozen=True)
class Rule:
    """The faults that are applied to the packets from one server to another."""

    cut: bool = False
    loss: float = 0
    delay: float = 0


@dataclasses.dataclass
class _Endpoint:
    # `None` for an emitter, to which no rule applies.
    server: int | None
    # The port on which it listens, and the socket at which the others reach it.
    inside: int
    outside: socket.socket
    ip: str
    is_powered: bool = True


class Relay:
    def __init__(self) -> None:
        # By sender and recipient.
        self.rules: dict[tuple[int | None, int | None], Rule] = {}
        self._endpoints: dict[int, _Endpoint] = {}
        # Those of the hosts that are powered off. Their sockets stay open, because the system would
        # answer for a closed port.
        self._silent: list[_Endpoint] = []
        self._delayed: list[tuple[float, int, _Endpoint, _Endpoint, bytes]] = []
        self._delayed_bytes = 0
        self._order = itertools.count()
        # Tests may seed the global generator, and must not see it advance.
        self._random = random.Random()
        self._is_closed = False
        self._lock = threading.Lock()
        self._selector = selectors.DefaultSelector()
        self._woken, self._wake = socket.socketpair()
        self._selector.register(self._woken, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name="roomcast relay", daemon=True)
        self._thread.start()

    def attach(self, server: int, inside: int, ip: str = HOST) -> str:
        """Relays for a server that listens on the port `inside`, and powers the host `ip` on.

        Returns the address that it must advertise.
        """
        with self._lock:
            endpoint = self._open(server, inside, ip)
            self._power_on(ip)
        self._wake.send(b"\0")
        return f"{ip}:{endpoint.outside.getsockname()[1]}"

    def detach(self, inside: int) -> None:
        """The closed port is how the others learn that the process has ended."""
        with self._lock:
            self._remove(inside)

    def power_off(self, ip: str) -> None:
        """Drops all packets from and to the servers of a host, without closing their ports."""
        with self._lock:
            for endpoint in [it for it in self._endpoints.values() if it.ip == ip]:
                endpoint.is_powered = False
                self._selector.unregister(endpoint.outside)
                self._silent.append(self._endpoints.pop(endpoint.inside))

    def close(self) -> None:
        self._is_closed = True
        self._wake.send(b"\0")
        self._thread.join()
        for inside in list(self._endpoints):
            self.detach(inside)
        for endpoint in self._silent:
            endpoint.outside.close()
        self._selector.close()
        self._woken.close()
        self._wake.close()

    def _power_on(self, ip: str) -> None:
        """As after a reboot, the ports of the host's earlier servers are closed."""
        for endpoint in [it for it in self._silent if it.ip == ip]:
            self._silent.remove(endpoint)
            endpoint.outside.close()

    def _open(self, server: int | None, inside: int, ip: str) -> _Endpoint:
        outside = socket.socket(type=socket.SOCK_DGRAM)
        outside.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        outside.setblocking(False)
        outside.bind((ip, 0))
        self._remove(inside)
        endpoint = self._endpoints[inside] = _Endpoint(server, inside, outside, ip)
        self._selector.register(outside, selectors.EVENT_READ, endpoint)
        return endpoint

    def _remove(self, inside: int) -> None:
        if endpoint := self._endpoints.pop(inside, None):
            self._selector.unregister(endpoint.outside)
            endpoint.outside.close()

    def _run(self) -> None:
        while not self._is_closed:
            ready = self._selector.select(
                min(self._delayed[0][0] - time.monotonic(), 60) if self._delayed else None
            )
            with self._lock:
                while self._delayed and self._delayed[0][0] <= time.monotonic():
                    _, _, source, target, packet = heapq.heappop(self._delayed)
                    self._delayed_bytes -= len(packet)
                    _send(source, target, packet)
                for key, _ in ready:
                    if key.data is None:
                        self._woken.recv(64)
                        continue
                    # The socket may have been closed since.
                    with contextlib.suppress(OSError):
                        self._forward(key.data)

    def _forward(self, target: _Endpoint) -> None:
        packet, (_, port) = target.outside.recvfrom(MAX_PACKET_BYTES)
        source = (
            self._endpoints.get(port)
            or next((it for it in self._silent if it.inside == port), None)
            or self._open_for_emitter(port)
        )
        rule = self.rules.get((source.server, target.server), Rule())
        if rule.cut or self._random.random() < rule.loss:
            return
        if not rule.delay:
            _send(source, target, packet)
        elif self._delayed_bytes + len(packet) <= MAX_DELAYED_BYTES:
            self._delayed_bytes += len(packet)
            heapq.heappush(
                self._delayed,
                (time.monotonic() + rule.delay, next(self._order), source, target, packet),
            )

    def _open_for_emitter(self, port: int) -> _Endpoint:
        emitters = [endpoint for endpoint in self._endpoints.values() if endpoint.server is None]
        if len(emitters) == MAX_EMITTERS:
            self._remove(emitters[0].inside)
        return self._open(None, port, HOST)


def _send(source: _Endpoint, target: _Endpoint, packet: bytes) -> None:
    if not (source.is_powered and target.is_powered):
        return
    # A packet that cannot be sent is lost, as in any network.
    with contextlib.suppress(OSError):
        source.outside.sendto(packet, (HOST, target.inside))
