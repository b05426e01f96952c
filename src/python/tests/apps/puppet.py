"""A server whose clients call its methods. MODE is its `async_mode`, and SERIALIZER its serializer."""

import dataclasses
import datetime
import decimal
import enum
import functools
import inspect
import logging
import os
import uuid

import roomcast
import socketio


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


@dataclasses.dataclass(frozen=True)
class Seat:
    row: int


class Model:
    def __init__(self, pk):
        self.pk = pk

    def __eq__(self, other):
        return isinstance(other, Model) and self.pk == other.pk

    def __hash__(self):
        return hash(self.pk)


class ReversedPacket(socketio.packet.Packet):
    """A wire format of the application's own."""

    def encode(self):
        encoded = super().encode()
        return [encoded[0][::-1], *encoded[1:]] if isinstance(encoded, list) else encoded[::-1]

    def decode(self, encoded_packet):
        return super().decode(encoded_packet[::-1])


# No two are equal. In arguments, "@2" stands for `ROOMS[2]`.
ROOMS = [
    *["7", 7, -7, 7.5, 2**70, b"7", "", "zimmer ü \U0001f600", "\ud800", "r" * 2000, (7,), ("7",), (7, (None, "a")), frozenset([7, "7"])],
    *[uuid.UUID(int=7), Colour.RED, Colour.BLUE, Seat(7), Seat(8), Model(7), Model(8), datetime.date(2007, 7, 7), decimal.Decimal("7.25")],
]


def serializer(name):
    return ReversedPacket if name == "custom" else name


def resolve(value):
    if isinstance(value, list):
        return [resolve(item) for item in value]
    return ROOMS[int(value[1:])] if isinstance(value, str) and value.startswith("@") else value


def run(task):
    try:
        task.send(None)
    except StopIteration as end:
        return end.value


async def done(result):
    return await result if inspect.iscoroutine(result) else result


class Puppet:
    """Its coroutines suspend only with asyncio."""

    def __init__(self, sio, is_async):
        self.sio = sio
        self.answers = []
        self.gone = []
        for name in ["connect", "disconnect", "do"]:
            handler = getattr(self, name)
            for namespace in ["/", "/other"]:
                sio.on(name, handler if is_async else functools.partial(lambda handler, *args: run(handler(*args)), handler), namespace)

    async def connect(self, sid, environ, auth=None):
        for room in (auth or {}).get("rooms", []):
            await done(self.sio.enter_room(sid, resolve(room), auth.get("namespace")))
        if (auth or {}).get("refuse"):
            await done(self.sio.emit("refusing", sid, to="watchers"))
            return False
        return True

    async def disconnect(self, sid, reason=None):
        self.gone.append(sid)

    async def do(self, _, calls):
        """Makes calls of the form `[method, args, kwargs]` in turn, and returns their results. An exception becomes a text."""
        results = []
        for method, args, kwargs in calls:
            kwargs = {name: resolve(value) for name, value in kwargs.items()}
            if "arguments" in kwargs:
                kwargs["data"] = tuple(kwargs.pop("arguments"))
            if "callback" in kwargs:
                kwargs["callback"] = functools.partial(lambda *answer: self.answers.append(answer), kwargs["callback"])
            try:
                function = getattr(self, f"do_{method}", None) or getattr(self.sio, method)
                results.append(await done(function(*resolve(args), **kwargs)))
            except Exception as error:
                results.append(f"{type(error).__name__}: {error}")
        return [list(result) if isinstance(result, tuple) else result for result in results]

    def do_emit_bytes(self, event, size):
        return self.sio.emit(event, bytes(size))

    async def do_emit_many(self, event, count, room):
        for number in range(count):
            await done(self.sio.emit(event, [event.encode(), bytes([number])], to=room))

    async def do_emit_unanswered(self, count, sid):
        for _ in range(count):
            await done(self.sio.emit("echo", to=sid, callback=print))

    def do_count(self):
        return self.sio.manager.count()

    def do_host_id(self):
        return self.sio.handlers["/admin"]["connect"].__self__.server_id

    def do_answers(self, label):
        return [list(answer[1:]) for answer in self.answers if answer[0] == label]

    def do_disconnects(self, sid):
        return self.gone.count(sid)

    def do_rooms(self, sid):
        """The rooms of a client, without its own."""
        return sorted(f"@{ROOMS.index(room)}" if room in ROOMS else room for room in self.sio.rooms(sid) if room != sid)

    def do_members(self, room):
        return [sid for sid, _ in self.sio.manager.get_participants("/", room)]

    def do_callbacks(self, sid):
        return sum(map(callable, self.sio.manager.callbacks.get(sid, {}).copy().values()))


if mode := os.environ.get("MODE"):
    import thread_errors

    thread_errors.install()
    logging.basicConfig(format="%(name)s %(levelname)s %(message)s")
    options = {"async_mode": mode, "serializer": serializer(os.environ.get("SERIALIZER", "default")), "ping_timeout": 120}
    options["max_http_buffer_size"] = float(os.environ.get("MAX_UPLOAD", 1e6))
    if mode == "asgi":
        sio = socketio.AsyncServer(client_manager=roomcast.AsyncManager(), **options)
        app = socketio.ASGIApp(sio)
    else:
        sio = socketio.Server(client_manager=roomcast.Manager(), **options)
        app = socketio.WSGIApp(sio)
    Puppet(sio, mode == "asgi")
    if "ADMIN" in os.environ:
        sio.instrument(auth=False)
