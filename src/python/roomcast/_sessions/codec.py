"""Converts between arguments, their payload between servers, and packets for clients.

Received events are not decoded.
"""

import itertools
import json
from collections.abc import Sequence
from typing import Any

import engineio.json
from socketio import packet

from .._native import redact
from .._writes.frame import Frame

# The encoded arguments, and the lengths of the attachments at their end.
Payload = tuple[bytes, list[int]]
_dumps = json.JSONEncoder(separators=(",", ":")).encode


def frames_of(encoded: str | bytes | list[str | bytes]) -> list[Frame]:
    """The frames of an encoded Socket.IO packet."""
    parts = encoded if isinstance(encoded, list) else [encoded]
    return [
        Frame(b"", part.encode(errors="replace"), False)
        if isinstance(part, str)
        else Frame(b"", bytes(part), True)
        for part in parts
    ]


class Codec:
    """The default serializer: JSON with binary attachments."""

    is_binary = False

    def __init__(self, packet_class: Any) -> None:
        self.packet_class = packet_class

    def encode(self, args: list[Any]) -> Payload:
        if self.packet_class.json is engineio.json:
            try:
                # Skips python-socketio's search for binary data, which takes longer than the
                # encoding.
                return _dumps(args).encode(), []
            except TypeError:
                pass
        event = packet.Packet(packet.EVENT, data=args)
        event.json = self.packet_class.json
        encoded = event.encode()
        if isinstance(encoded, str):
            return encoded[1:].encode(), []
        return b"".join([encoded[0].partition("-")[2].encode(), *encoded[1:]]), [
            len(part) for part in encoded[1:]
        ]

    def decode(self, payload: bytes, attachments: Sequence[int]) -> Any:
        text, *parts = self.split(payload, attachments)

        def restore(value: Any) -> Any:
            if isinstance(value, dict):
                return (
                    parts[value["num"]]
                    if value.get("_placeholder")
                    else {key: restore(item) for key, item in value.items()}
                )
            return [restore(item) for item in value] if isinstance(value, list) else value

        args = self.packet_class.json.loads(text.decode())
        return restore(args) if parts else args

    def split(self, payload: bytes, attachments: Sequence[int]) -> list[bytes]:
        if not attachments:
            return [payload]
        ends = itertools.accumulate([0, len(payload) - sum(attachments), *attachments])
        return [payload[start:end] for start, end in itertools.pairwise(ends)]

    def frames(self, path: str, parts: list[bytes], ack: int | None = None) -> list[Frame]:
        kind = "2" if len(parts) == 1 else f"5{len(parts) - 1}-"
        head = f"{kind}{'' if path == '/' else path + ','}{'' if ack is None else ack}"
        frames = [Frame(head.encode(), parts[0], False)]
        for part in parts[1:]:
            frames.append(Frame(b"", part, True))
        return frames


class MessagePackCodec(Codec):
    is_binary = True

    def encode(self, args: list[Any]) -> Payload:
        import msgpack

        return msgpack.dumps(args, default=getattr(self.packet_class, "dumps_default", None)), []

    def decode(self, payload: bytes, attachments: Sequence[int]) -> Any:
        return self.packet_class(encoded_packet=self.frames("/", [payload])[0].data).data

    def frames(self, path: str, parts: list[bytes], ack: int | None = None) -> list[Frame]:
        import msgpack

        fields = {
            "type": packet.EVENT,
            "nsp": path,
            **({} if ack is None else {"id": ack}),
            "data": None,
        }
        # The payload replaces the last byte, which is the null.
        return [Frame(msgpack.dumps(fields)[:-1], parts[0], True)]


class CustomCodec(Codec):
    """An application's own packet class.

    Events travel between servers as JSON, and each server encodes them for its clients.
    """

    def frames(self, path: str, parts: list[bytes], ack: int | None = None) -> list[Frame]:
        payload = b"".join(parts)
        args = self.decode(payload, [len(part) for part in parts[1:]])
        frames = frames_of(
            self.packet_class(packet.EVENT, data=args, namespace=path, id=ack).encode()
        )
        frames[-1].charged = len(payload)
        return frames


def codec_for(serializer: Any, json_module: Any = None) -> Codec:
    """The codec for a packet class, or for the name of a serializer."""
    if serializer == "msgpack":
        from socketio.msgpack_packet import MsgPackPacket

        return MessagePackCodec(MsgPackPacket)
    if serializer == "default":
        return Codec(type("Packet", (packet.Packet,), {"json": json_module} if json_module else {}))
    if not isinstance(serializer, type):
        raise ValueError(
            f"invalid serializer {redact(repr(serializer))}: "
            'expected "default", "msgpack" or a packet class'
        )
    owner = next(base for base in serializer.__mro__ if "encode" in vars(base))
    codecs = {"socketio.packet": Codec, "socketio.msgpack_packet": MessagePackCodec}
    return codecs.get(owner.__module__, CustomCodec)(serializer)
