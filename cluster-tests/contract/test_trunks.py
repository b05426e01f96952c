"""Default clients whose WebSockets reach another server than their sessions, between all three languages."""

import contextlib
import select
import socket
import threading

import pytest
from harness import at_end, free_port, js_clients, until
from languages import AUTH, PAIRS, metrics, needs_rust, start_servers

pytestmark = needs_rust
CLIENTS = 30
MESSAGES = 20
MESSAGE_BYTES = 5000


class Relay:
    """Passes the datagrams between two servers, and counts the owner's bytes."""

    def __init__(self):
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        self.owner = ("127.0.0.1", free_port())
        self.forwarder = None
        self.bytes = 0
        at_end(self.socket.close)
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        with contextlib.suppress(OSError, ValueError):
            while True:
                if select.select([self.socket], [], [], 1)[0]:
                    self.pass_on(*self.socket.recvfrom(1 << 16))

    def pass_on(self, data, sender):
        if sender != self.owner:
            self.forwarder = sender
            self.socket.sendto(data, self.owner)
        elif self.forwarder:
            self.bytes += len(data)
            self.socket.sendto(data, self.forwarder)


@pytest.mark.parametrize(("owner", "forwarder"), PAIRS)
def test_a_broadcast_is_not_copied_for_each_forwarded_client(owner, forwarder):
    relay = Relay()
    [owner] = start_servers(owner, ROOMCAST_LISTEN=f"127.0.0.1:{relay.owner[1]}", ROOMCAST_ADVERTISE=relay.address, ROOMCAST_SEEDS="")
    [forwarder] = start_servers(forwarder, others=1, ROOMCAST_SEEDS=relay.address)
    via = {"websocket": {"port": forwarder.address.split(":")[1]}}
    clients = js_clients(f"http://{owner.address}", CLIENTS, auth=AUTH, transportOptions=via)
    [author] = js_clients(f"http://{owner.address}", auth=AUTH, transports=["websocket"])
    until(lambda: all(it.transport == "websocket" and it.received("joined") for it in [author, *clients]), lambda: clients)
    assert f"\nroomcast_forwarded_clients {CLIENTS}\n" in metrics(forwarder)
    assert "\nroomcast_forwarded_clients 0\n" in metrics(owner)

    before = relay.bytes
    messages = [f"{number:0{MESSAGE_BYTES}}" for number in range(MESSAGES)]
    for message in messages:
        author.emit("say", "chat", message)
    until(lambda: all(len(client.received("other")) == MESSAGES for client in clients))
    # With threads, the author's events can overtake each other.
    assert all(sorted(client.received("other")) == messages for client in clients)
    # The margin is for retransmissions, and for the link.
    assert 1 <= (relay.bytes - before) / (MESSAGES * MESSAGE_BYTES) < CLIENTS / 3

    for client in clients:
        client.close()
    until(lambda: "\nroomcast_forwarded_clients 0\n" in metrics(forwarder))
