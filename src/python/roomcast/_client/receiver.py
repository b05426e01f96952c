"""Takes over the packets that a client receives, and applies the replay protocol to them.

python-socketio starts a thread or task for each packet, which reorders events and separates them
from their attachments. Here the reader decodes packets and advances the cursor. It runs no handler,
so it answers pings and receives acknowledgements while one waits.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import engineio.packet
from socketio import packet

from .._errors import logger
from .._private import ClientInternals, ClientSuperseded, Function
from .._runtime import call
from .acks import Acks
from .backlog import Backlog
from .decoder import ACKS, EVENTS, Decoded, Decoder, Refused
from .presence import PresenceLists
from .state import Event, ReplayState
from .transport import Connection, Transport

# At this backlog, the reader waits for the handlers.
PAUSE_BYTES = 32 << 20
# It reads on while an acknowledgement is due, because a handler may wait for that. At this backlog,
# it ends the connection instead, and replay covers the rest.
MAX_BACKLOG_BYTES = 64 << 20
# The assumed limit if the server's is unknown: the default of socketioxide, a tenth of Socket.IO's.
DEFAULT_MAX_PAYLOAD = 100_000
# Room for the framing of Engine.IO and the name of the field.
FRAMING_BYTES = 64
# The default `wait_timeout`. A connect handler can wait 3 s for `rejoin`, and python-socketio would
# abandon each attempt after 1 s.
CONNECT_SECONDS = 5
CHECK_SECONDS = 0.01
_ATTRIBUTE = "_roomcast_receiver"


class Receiver:
    @classmethod
    def of(cls, client: object) -> "Receiver":
        """The receiver of a client, which the first call installs. It begins without replay."""
        receiver: Receiver | None = getattr(client, _ATTRIBUTE, None)
        if receiver is None:
            receiver = cls(ClientInternals(client))
            setattr(client, _ATTRIBUTE, receiver)
        return receiver

    def __init__(self, client: ClientInternals) -> None:
        self._client = client
        self._transport = Transport(client)
        self._backlog = Backlog(client)
        self._acks = Acks(client, self._backlog)
        self._has_replay = False
        self._max_payload: int | None = None
        self._states: defaultdict[str, ReplayState] = defaultdict(ReplayState)
        # Each with its namespace and event.
        self._lists: dict[PresenceLists, tuple[str, str]] = {}
        client.install(self, self._transport.request, self._transport.token)

    def keep_up(self, max_payload: int | None) -> None:
        self._max_payload = max_payload or self._max_payload
        if self._has_replay:
            return
        if self._client.is_open:
            for namespace, sid in list(self._client.namespaces.items()):
                self._connected_untracked(namespace)
                self._states[namespace].connected(sid)
        self._has_replay = True
        self._client.accept_large_messages()
        self._client.set_default_wait(CONNECT_SECONDS)

    def list_presence(self, namespace: str, event: str, lists: PresenceLists) -> Callable[[], None]:
        self._lists[lists] = (namespace, event)
        if namespace in self._client.namespaces:
            # The complete lists may have arrived earlier, so request a resync.
            self._client.spawn(partial(self._client.send, packet.EVENT, namespace, [f"{event}?"]))

        def end() -> None:
            self._lists.pop(lists, None)

        return end

    def on_opened(self) -> None:
        decoder = Decoder(self._client.packet_class)
        self._transport.connection = Connection(decoder, is_behind=self._backlog.is_busy)
        self._acks = Acks(self._client, self._backlog)

    def on_emit(self, namespace: str, ack: int) -> None:
        self._acks.on_emit(namespace, ack)

    def on_auth(self, namespace: str, auth: object) -> object:
        if not self._has_replay or not isinstance(auth, Mapping):
            return auth
        # The payload is the application's own object, and all namespaces share it.
        own = {name: value for name, value in auth.items() if name != "roomcast"}
        limit = self._transport.max_payload or self._max_payload or DEFAULT_MAX_PAYLOAD
        encoded = self._client.packet_class(packet.CONNECT, own, namespace).encode()
        # Long-polling sends binary packets in base64.
        free = (
            limit - len(encoded.encode())
            if isinstance(encoded, str)
            else limit * 3 // 4 - len(encoded)
        )
        self._transport.connection.tracked.add(namespace)
        return {**own, "roomcast": self._states[namespace].handshake(free - FRAMING_BYTES)}

    async def on_packet(self, received: Any, proceed: Function) -> None:
        connection = self._transport.connection
        if not self._client.is_open:
            return
        is_close = received.packet_type == engineio.packet.CLOSE
        # python-socketio would never reconnect, but this is also how servers shut down.
        if connection.is_dropped or is_close:
            await self._transport.drop()
        elif received.packet_type != engineio.packet.MESSAGE:
            await call(proceed, received)
        elif isinstance(result := connection.decoder.add(received.data), Refused):
            await self._on_refused(connection, result)
        elif result and result.type in EVENTS:
            await self._on_event(connection, result)
        elif result:
            self._on_control(connection, result)

    async def on_closed(self, proceed: Function) -> None:
        client, connection = self._client, self._transport.connection
        # The application may have a connection that `connect` has yet to report. If that ended
        # first, the client would count as connected forever.
        if client.namespaces and not client.is_waiting_for_namespaces():
            client.wake_connect()
            await self._until(client.is_settled, seconds=CONNECT_SECONDS)
        elif client.is_open:
            client.fail_connect()
        connection.is_closed = True
        # The server's DISCONNECT packets may still be in the backlog.
        is_final = bool(connection.ended) and connection.ended >= set(client.namespaces)
        await call(proceed, is_final)

    async def on_disconnect_event(self, trigger: Function) -> None:
        await self._backlog.run_or_put(partial(call, trigger))

    async def on_waited(self) -> None:
        await self._until(lambda: not self._backlog.is_busy)

    def _on_control(self, connection: Connection, control: Decoded) -> None:
        client, namespace = self._client, control.namespace
        if control.type in ACKS:
            self._acks.on_ack(control)
        elif control.type == packet.CONNECT:
            self._on_connected(connection, namespace, control.data)
            connection.answered.add(namespace)
        elif control.type == packet.DISCONNECT:
            connection.ended.add(namespace)
            self._backlog.put(partial(self._disconnect, connection, namespace))
        else:
            connection.answered.add(namespace)
            client.spawn(partial(client.handle_refusal, namespace, control.data))

    def _on_connected(self, connection: Connection, namespace: str, data: object) -> None:
        client = self._client
        if namespace in client.namespaces:
            return
        sid = client.add_namespace(namespace, data)
        if self._has_replay:
            if namespace not in connection.tracked:
                self._connected_untracked(namespace)
            self._states[namespace].connected(sid)

        async def announce() -> None:
            try:
                await client.trigger(namespace, ["connect"])
            finally:
                client.wake_connect()

        self._backlog.put(announce)
        # `connect` waits for its own handlers, but not for earlier ones, which may have called it.
        if connection.is_behind:
            client.wake_connect()

    def _connected_untracked(self, namespace: str) -> None:
        logger.warning(
            "call keep_up before the client connects, and pass a dict or None as auth: the next "
            "replay in the namespace %s is reported as incomplete",
            namespace,
        )
        self._states[namespace].connected_untracked()

    async def _disconnect(self, connection: Connection, namespace: str) -> None:
        # python-socketio ignores the packet until `connect` has returned.
        await self._until(lambda: self._client.is_connected or connection.is_closed)
        if not connection.is_closed:
            await self._client.handle_disconnect(namespace)

    async def _on_event(self, connection: Connection, event: Decoded) -> None:
        client, backlog = self._client, self._backlog
        if backlog.size_bytes >= MAX_BACKLOG_BYTES:
            logger.warning(
                "a Socket.IO client ends its connection, because its handlers are %d MiB behind",
                backlog.size_bytes >> 20,
            )
            await self._transport.drop()
            return
        state = self._states[event.namespace] if self._has_replay else None
        events = state.receive(event.data) if state else [event.data]
        for data in events:
            job = partial(self._dispatch, connection, event.namespace, data, event.id)
            backlog.put(job, event.size // len(events))
        await self._until(
            lambda: (
                backlog.size_bytes < PAUSE_BYTES or connection.is_closed or client.expects_reply()
            )
        )
        if connection is not self._transport.connection:
            raise ClientSuperseded

    async def _on_refused(self, connection: Connection, refused: Refused) -> None:
        logger.warning("a Socket.IO client cannot decode a packet: %r", refused.error)
        if not self._has_replay:
            return
        if refused.namespace is None:
            for namespace in connection.tracked:
                self._states[namespace].interrupted()
            await self._transport.drop()
        elif refused.offset:
            for data in self._states[refused.namespace].refuse(refused.offset):
                self._backlog.put(
                    partial(self._dispatch, connection, refused.namespace, data, None)
                )

    async def _dispatch(
        self, connection: Connection, namespace: str, event: Event, ack: int | None
    ) -> None:
        if ack is None and namespace not in self._client.namespaces:
            # A Python server's connect handler emits before the CONNECT packet, and until that
            # packet the event's handler could not respond.
            await self._until(
                lambda: namespace in connection.answered or connection.is_closed, CONNECT_SECONDS
            )
        for lists, source in list(self._lists.items()):
            if source == (namespace, event[0]) and lists in self._lists:
                try:
                    await lists.apply(*event[1:])
                except Exception:
                    logger.exception("the presence list of the event %r has failed", event[0])
        result = await self._client.trigger(namespace, event)
        # On a later connection, the id would belong to another event.
        if ack is not None and not connection.is_closed:
            values = (
                [] if result is None else list(result) if isinstance(result, tuple) else [result]
            )
            await self._client.send(packet.ACK, namespace, values, ack)

    async def _until(self, condition: Callable[[], bool], seconds: float = math.inf) -> None:
        """The conditions depend on fields of python-socketio that signal no change."""
        deadline = time.monotonic() + seconds
        while not condition() and time.monotonic() < deadline:
            await self._client.sleep(CHECK_SECONDS)
