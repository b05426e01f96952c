"""The client protocol without a connection: the shared vectors, and what they leave out."""

import json

import pytest
from harness import REPOSITORY
from roomcast._client import cursor
from roomcast._client.decoder import Decoder, Refused
from roomcast._client.state import ReplayState
from socketio.msgpack_packet import MsgPackPacket
from socketio.packet import EVENT, Packet

VECTORS = json.loads((REPOSITORY / "cluster-tests/vectors/replay.json").read_text())
LIMIT = 100_000


def rooms_of(field):
    """The order of rooms is free, and so is their division into groups."""
    states = [(group["position"], group["seen"]) for group in field["groups"] for _ in range(group["rooms"])]
    rooms = {room: (ticket, *state) for (room, ticket), state in zip(field["tickets"], states, strict=True)}
    assert len(rooms) == len(field["tickets"])
    return rooms


def with_reasons(events):
    """In Python, `rejoined` always has four arguments."""
    return [[*event, None] if event[0] == "rejoined" and event[3:] == [True] else event for event in events]


def joined(*rooms, reason=None):
    return [
        "~rc",
        {"tickets": [[room, f"ticket {room}"] for room in rooms], "live": list(rooms), "rejoined": [[room, reason] for room in rooms]},
    ]


@pytest.mark.parametrize("case", VECTORS, ids=lambda case: case["name"])
def test_the_vectors(case):
    state = ReplayState()
    for step in case["steps"]:
        if "connect" in step:
            field, expected = state.handshake(LIMIT), step["connect"]
            assert (field["v"], field["was"], rooms_of(field)) == (expected["v"], expected["was"], rooms_of(expected))
        elif "id" in step:
            state.connected(step["id"])
        elif "interrupt" in step:
            state.interrupted()
        else:
            raised = state.refuse(step["refuse"]) if "refuse" in step else state.receive(step["receive"])
            assert with_reasons(raised) == with_reasons(step["raise"])


def test_rooms_that_do_not_fit_are_incomplete_and_new_ones_are_not():
    state = ReplayState()
    state.handshake(LIMIT)
    rooms = [f"röom {number}" for number in range(100)]
    state.receive(joined(*rooms))
    field = state.handshake(1000)
    assert field["more"] and len(json.dumps(field, separators=(",", ":"))) <= 1000
    assert rooms[0] in rooms_of(field) and rooms[-1] not in rooms_of(field)
    assert [event[4] for event in state.receive(joined(rooms[-1], "new", reason="invalid"))] == ["invalid", None]
    assert [event[4] for event in state.receive(joined(rooms[-2]))] == ["invalid"]


def test_the_cursor_drops_expired_origins_and_has_a_limit():
    state = ReplayState()
    state.receive(joined("a"))
    for number in range(cursor.MAX_ORIGINS + 1):
        state.receive(["~rc", f"{number:08}.1", "said"])
    seen = state.handshake(10**6)["groups"][0]["seen"]
    assert len(seen) == cursor.MAX_ORIGINS and "00000000" not in seen
    state.receive(["~rc", {"live": ["a"], "position": "AAAAAAAA.1"}])
    state.receive(["~rc", "BBBBBBBB.1", "said"])
    state.receive(["~rc", {"position": f"AAAAAAAA.{2 + cursor.RETENTION_US}"}])
    assert state.handshake(LIMIT)["groups"][0]["seen"] == {"BBBBBBBB": 1}


def test_a_plain_verdict_before_the_first_control_is_incomplete_and_so_is_the_next_one():
    state = ReplayState()
    state.handshake(LIMIT)
    assert state.receive(["rejoined", "a", "old", True]) == [["rejoined", "a", "old", False, "invalid"]]
    assert state.receive(["said", 1, {"~": "AAAAAAAA.1"}]) == [["said", 1, {"~": "AAAAAAAA.1"}]]
    state.handshake(LIMIT)
    assert [event[4] for event in state.receive(joined("a"))] == ["invalid"]


@pytest.mark.parametrize("value", [None, 1, "a", [], [[]], [[[], {}]], [{"rooms": [[]], "seen": {"a": "b"}}], {"until": [], "keep": 1}])
def test_malformed_controls_are_ignored(value):
    state = ReplayState()
    control = dict.fromkeys(["tickets", "renewed", "progress", "live", "position", "emitters", "rejoined"], value)
    assert state.receive(["~rc", control]) == state.receive(["~rc", value]) == state.receive(["~rc"]) == []


class TextOnlyPacket(Packet):
    """Refuses a packet only at its attachment, as python-socketio before 5.20.1 does for a wrong placeholder."""

    def add_attachment(self, attachment):
        raise ValueError("expected no binary data")


@pytest.mark.parametrize(
    ("packet_class", "parts", "namespace", "offset"),
    [
        (Packet, ['2/chat,["~rc","AAAAAAAA.1","said",oops]'], "/chat", "AAAAAAAA.1"),
        (Packet, ['52-["~rc","AAAAAAAA.1","said",oops]', b"1", b"2"], "/", "AAAAAAAA.1"),
        (TextOnlyPacket, ['51-["~rc","AAAAAAAA.1","said",{"_placeholder":true,"num":0}]', b"1"], "/", "AAAAAAAA.1"),
        (Packet, ['27["said",oops]'], "/", None),
        (Packet, ['2["~rc",{oops'], None, None),
        (Packet, ["9"], None, None),
        (MsgPackPacket, [MsgPackPacket(EVENT, ["~rc", "AAAAAAAA.1", "said", {1: 2}], "/chat").encode()], "/chat", "AAAAAAAA.1"),
        (MsgPackPacket, [b"\xc1"], None, None),
    ],
)
def test_the_decoder_identifies_a_refused_packet_and_skips_its_attachments(packet_class, parts, namespace, offset):
    decoder = Decoder(packet_class)
    [refused] = filter(None, map(decoder.add, parts))
    assert isinstance(refused, Refused) and (refused.namespace, refused.offset) == (namespace, offset)
    assert decoder.add(packet_class(EVENT, ["next"], "/").encode()).data == ["next"]
