"""Long-polling for replay: responses of any length, and requests whose retries servers detect."""

import dataclasses
import secrets
from collections.abc import Iterator
from typing import Any

import engineio.packet

from .._private import ClientInternals, ClientSuperseded, Function
from .._runtime import call
from .decoder import Decoder

# The number of packets that python-engineio accepts in a request.
MAX_POSTED_PACKETS = 16
SEPARATOR = "\x1e"
CLOSE = str(engineio.packet.CLOSE)


@dataclasses.dataclass
class Connection:
    """What is known about one Engine.IO session."""

    decoder: Decoder
    # Whether handlers were still running when it began.
    is_behind: bool = False
    # Whether this side is ending it, so that no further packet counts.
    is_dropped: bool = False
    is_closed: bool = False
    # The namespaces whose CONNECT packet carried the field `roomcast`.
    tracked: set[str] = dataclasses.field(default_factory=set)
    # The namespaces whose CONNECT packet the server has accepted or refused.
    answered: set[str] = dataclasses.field(default_factory=set)
    # The namespaces from which the server has disconnected the client.
    ended: set[str] = dataclasses.field(default_factory=set)


class Transport:
    def __init__(self, client: ClientInternals) -> None:
        self.connection = Connection(Decoder(client.packet_class))
        # The server's limit. python-engineio does not reveal that of a WebSocket handshake.
        self.max_payload: int | None = None
        self._client = client

    def token(self) -> str:
        """Servers ignore a numeric token, because some clients repeat the time."""
        return f"&t=r{secrets.token_hex(6)}"

    async def drop(self) -> None:
        """Ends the connection as a network failure does, so that the client reconnects.

        Only the reader calls this.
        """
        self.connection.is_dropped = True
        await self._client.close_websocket()

    async def request(self, proceed: Function, method: str, url: str, **options: Any) -> Any:
        """Makes a request for python-engineio, which takes `None` or a text for a failure."""
        if method == "POST":
            return await self._post(proceed, url, **options)
        if "&sid=" in url:
            return await self._poll(proceed, url, **options)
        response = await call(proceed, method, url, **options)
        self.max_payload = _max_payload(await self._client.text_of(response) or "")
        return response

    async def _poll(self, proceed: Function, url: str, **options: Any) -> Any:
        """Takes the packets from the response, because python-engineio refuses more than 16.

        Its limit is global, and also protects the servers in this process.
        """
        client, connection = self._client, self.connection
        text = None
        if not connection.is_dropped:
            text = await client.text_of(await call(proceed, "GET", url, **options))
        for encoded in text.split(SEPARATOR) if text else ():
            if connection is not self.connection or connection.is_dropped:
                break
            try:
                packet = engineio.packet.Packet(encoded_packet=encoded)
            except ValueError:
                connection.is_dropped = True
            else:
                await client.receive(packet)
        if connection is not self.connection:
            raise ClientSuperseded
        if connection.is_dropped:
            # The server would keep the client in its rooms until a ping times out.
            await self._close(proceed, client.session_url)
        if text is None or connection.is_dropped:
            return "The long-polling connection has ended, aborting"
        return client.empty_response()

    async def _post(self, proceed: Function, url: str, body: str, **options: Any) -> Any:
        packets = body.split(SEPARATOR)
        response = None
        for batch in _batches(packets, self.max_payload):
            response = await call(proceed, "POST", url + self.token(), body=batch, **options)
            if await self._client.text_of(response) is None:
                # python-engineio stops writing, but reconnects only when its poll returns.
                await self._close(proceed, url)
                return response
        # The writer ends after this request, and `disconnect` would wait for the next ping.
        if self._client.is_closing and CLOSE not in packets:
            await self._close(proceed, url)
        return response

    async def _close(self, proceed: Function, url: str) -> None:
        options = {"headers": {"Content-Type": "text/plain"}, "timeout": self._client.timeout}
        response = await call(proceed, "POST", url + self.token(), body=CLOSE, **options)
        await self._client.text_of(response)


def _batches(packets: list[str], max_bytes: int | None) -> Iterator[str]:
    """Handlers that answer a replay emit more at once than servers accept in one request."""
    batch: list[str] = []
    batch_bytes = 0
    for packet in packets:
        size = len(packet.encode(errors="replace")) + 1
        is_too_large = max_bytes is not None and batch_bytes + size > max_bytes
        if batch and (is_too_large or len(batch) == MAX_POSTED_PACKETS):
            yield SEPARATOR.join(batch)
            batch, batch_bytes = [], 0
        batch.append(packet)
        batch_bytes += size
    yield SEPARATOR.join(batch)


def _max_payload(handshake: str) -> int | None:
    try:
        opening = engineio.packet.Packet(encoded_packet=handshake.partition(SEPARATOR)[0])
        return int(opening.data["maxPayload"])
    except (KeyError, TypeError, ValueError):
        return None
