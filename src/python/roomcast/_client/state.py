"""The client side of the replay protocol, as a state machine without a socket or a clock."""

import dataclasses
import itertools
from collections import deque
from typing import Any, TypeGuard

from .cursor import MAX_NUMBER, Cursor, RecentOffsets, parse_offset
from .handshake import FrozenRoom, Handshake, ResumePoint, Room, build_handshake

# An event name, followed by the arguments.
Event = list[Any]
# The reserved event name under which servers send messages with offsets, and controls.
REPLAY_EVENT = "~rc"
# The number of earlier socket ids that are sent, so that a replay excludes the client's own
# broadcasts.
MAX_SOCKET_IDS = 16
# The number of rooms with ended tickets that are remembered. A return to an older one counts as a
# first join.
MAX_EXPIRED = 4096


@dataclasses.dataclass
class _Membership:
    ticket: str
    # `None` while the room is live.
    frozen: ResumePoint | None


class ReplayState:
    """The tickets, cursors and positions of a client in one namespace.

    A room is *live* while the server delivers its messages as they are emitted; all live rooms
    share one cursor and position. Any other room is *frozen* at the point from which its replay
    resumes.

    For each connection, call `handshake`, and then `connected`, `receive` and `refuse` as the
    packets arrive. The application must get every event that they return.
    """

    def __init__(self) -> None:
        self._rooms: dict[Room, _Membership] = {}
        self._recent = RecentOffsets()
        self._socket_ids: deque[str] = deque(maxlen=MAX_SOCKET_IDS)
        self._position: str | None = None
        self._seen = Cursor()
        self._recency = itertools.count()
        # The handshake of the current connection.
        self._sent = Handshake({}, set())
        # Whether the current server got the field, and has not sent a control yet.
        self._awaits_greeting = False
        # Rooms that were joined without a ticket on this connection, until their first verdict.
        self._first_joins: set[Room] = set()
        # Rooms with a gap that no server knows of, until the application is told.
        self._unreported_gaps: set[Room] = set()
        # After a connection without the field, any room may have a gap. These have been reported.
        self._reported_since_untracked: set[Room] | None = None
        # Rooms that may lack a refused message, until the application is told.
        self._refused_in: set[Room] = set()
        # Rooms whose tickets a server has ended, oldest first, until their next verdict.
        self._expired: dict[Room, bool] = {}
        self._is_interrupted = False
        # Rooms that have not been live since an interruption.
        self._suspects: set[Room] = set()

    def handshake(self, max_bytes: int) -> dict[str, Any]:
        """Freezes all live rooms, and returns the field for the next CONNECT packet."""
        if self._is_interrupted:
            self._abandon_suspects()
        live = self._live_point()
        rooms = []
        for room, membership in self._rooms.items():
            membership.frozen = membership.frozen or live
            rooms.append(FrozenRoom(room, membership.ticket, membership.frozen))
        self._position = None
        self._seen = Cursor()
        self._awaits_greeting = True
        self._first_joins.clear()
        self._sent = build_handshake(rooms, self._socket_ids, max_bytes)
        return self._sent.field

    def connected(self, socket_id: str) -> None:
        """Records the id that the server has given the socket."""
        if socket_id not in self._socket_ids:
            self._socket_ids.append(socket_id)

    def connected_untracked(self) -> None:
        """Records a connection without the field, whose rooms get no tickets."""
        self._awaits_greeting = False
        self._reported_since_untracked = set()

    def receive(self, event: Event) -> list[Event]:
        """Processes an event from the server, and returns the application's events for it."""
        if event[0] != REPLAY_EVENT:
            return [self._distrust_verdict(event) if self._awaits_greeting else event]
        self._awaits_greeting = False
        head = event[1] if len(event) > 1 else None
        if isinstance(head, str):
            return [event[2:]] if len(event) > 2 and self._accept(head) else []
        return self._apply_control(_dict_of(head))

    def refuse(self, offset: str) -> list[Event]:
        """Processes a message that cannot be decoded, and returns the verdicts that are due."""
        if not self._accept(offset):
            return []
        # A message does not name its rooms.
        self._refused_in.update(self._rooms)
        return self._report_refusals(list(self._rooms))

    def interrupted(self) -> None:
        """Records that the connection ends because of a refused packet without a legible offset."""
        self._is_interrupted = True

    def _accept(self, offset: str) -> bool:
        """Records the offset of a message, and returns whether the message is new."""
        parsed = parse_offset(offset)
        if not parsed:
            return True
        is_new = self._recent.add(offset)
        if is_new:
            self._seen.advance(*parsed)
        return is_new

    def _apply_control(self, control: dict[str, Any]) -> list[Event]:
        events = []
        start = ResumePoint(None, Cursor(), next(self._recency))
        for room in _rooms_of(control.get("ended")):
            self._discard_ticket(room)
        for room, ticket in _pairs_of(control.get("tickets")):
            if ticket is None:
                events.append(self._leave(room))
            else:
                self._join(room, _Membership(ticket, start))
        for room, ticket in _pairs_of(control.get("renewed")):
            if room in self._rooms and ticket is not None:
                self._rooms[room].ticket = ticket
        for progress in map(_dict_of, _list_of(control.get("progress"))):
            self._apply_progress(_rooms_of(progress.get("rooms")), _dict_of(progress.get("seen")))
        live = _rooms_of(control.get("live"))
        self._make_live(live)
        if isinstance(position := control.get("position"), str):
            self._position = position
            if parsed := parse_offset(position):
                self._seen.prune(parsed[1])
        emitters = _dict_of(control.get("emitters"))
        if (until := _number_of(emitters.get("until"))) is not None:
            self._seen.retire_emitters(until, set(_rooms_of(emitters.get("keep"))))
        events += [self._verdict(*pair) for pair in _pairs_of(control.get("rejoined"))]
        # A room can become live without a verdict: after a plain join, or after backpressure.
        return events + self._report_refusals(live)

    def _apply_progress(self, rooms: list[Room], seen: dict[str, Any]) -> None:
        progress = Cursor()
        for origin, value in seen.items():
            if (number := _number_of(value)) is not None:
                progress.advance(origin, number)
        # Rooms that share a resume point, or are live, also share the raised one.
        raised: dict[ResumePoint | None, ResumePoint] = {}
        for membership in filter(None, map(self._rooms.get, rooms)):
            if membership.frozen not in raised:
                before = membership.frozen or self._live_point()
                cursor = before.seen.copy()
                cursor.merge(progress)
                point = ResumePoint(before.position, cursor, next(self._recency))
                raised[membership.frozen] = point
            membership.frozen = raised[membership.frozen]

    def _make_live(self, rooms: list[Room]) -> None:
        merged = set()
        for room in rooms:
            membership = self._rooms.get(room)
            if not membership or not membership.frozen:
                continue
            if membership.frozen not in merged:
                merged.add(membership.frozen)
                self._seen.merge(membership.frozen.seen)
            membership.frozen = None
            self._suspects.discard(room)

    def _live_point(self) -> ResumePoint:
        return ResumePoint(self._position, self._seen.copy(), next(self._recency))

    def _join(self, room: Room, membership: _Membership) -> None:
        if room not in self._rooms:
            self._first_joins.add(room)
        if _take(self._sent.omitted, room):
            self._unreported_gaps.add(room)
        self._rooms[room] = membership

    def _discard_ticket(self, room: Room) -> None:
        """If the client ever joins the room again, it has missed messages there."""
        if self._rooms.pop(room, None):
            self._expired[room] = True
            if len(self._expired) > MAX_EXPIRED:
                del self._expired[next(iter(self._expired))]

    def _leave(self, room: Room) -> Event:
        self._rooms.pop(room, None)
        self._first_joins.discard(room)
        self._unreported_gaps.discard(room)
        self._refused_in.discard(room)
        self._expired.pop(room, None)
        self._suspects.discard(room)
        self._sent.omitted.discard(room)
        return _rejoined(room, None, None)

    def _verdict(self, room: Room, reason: str | None) -> Event:
        """The `rejoined` event for a server's verdict, corrected by what only the client knows."""
        # The server cannot tell a first join from a ticket that was left out.
        if _take(self._first_joins, room) and reason == "invalid" and "more" in self._sent.field:
            reason = None
        has_gap = self._take_gap(room)
        is_refused = _take(self._refused_in, room)
        if self._expired.pop(room, False):
            reason = reason or "expired"
        if reason is None:
            reason = "invalid" if has_gap else "lost" if is_refused else None
        membership = self._rooms.get(room)
        return _rejoined(room, membership.ticket if membership else None, reason)

    def _take_gap(self, room: Room) -> bool:
        """Whether a room has a gap that the server does not know of. It counts as reported."""
        has_gap = _take(self._unreported_gaps, room) or room in self._sent.omitted
        reported = self._reported_since_untracked
        if reported is None or room in reported:
            return has_gap
        reported.add(room)
        return True

    def _report_refusals(self, rooms: list[Room]) -> list[Event]:
        """The verdict "incomplete" for each of these rooms that is live and may lack a message."""
        return [
            self._verdict(room, None)
            for room in rooms
            if room in self._refused_in and room in self._rooms and not self._rooms[room].frozen
        ]

    def _abandon_suspects(self) -> None:
        """One interruption proves nothing: if the packet was not kept, the replay is complete.

        After a second one, a replay that has not finished in between may contain the packet. Its
        room gives up the ticket, so the next join begins after the packet.
        """
        self._is_interrupted = False
        for room in list(self._rooms):
            if _take(self._suspects, room):
                del self._rooms[room]
                self._refused_in.add(room)
            else:
                self._suspects.add(room)

    def _distrust_verdict(self, event: Event) -> Event:
        """A server that sends `rejoined` as a plain event has not understood the handshake field,
        so its verdict proves nothing.
        """
        match event:
            case ["rejoined", str() | None as room, None, bool(), *_]:
                return self._leave(room)
            case ["rejoined", str() | None as room, str(ticket), bool(), *_]:
                # The next server would take a room without a ticket for a first join.
                if room not in self._rooms:
                    self._unreported_gaps.add(room)
                return _rejoined(room, ticket, "invalid")
        return event


def _rejoined(room: Room, ticket: str | None, reason: str | None) -> Event:
    # Unlike in JavaScript, a handler fails if the number of its arguments varies.
    return ["rejoined", room, ticket, reason is None, reason]


def _take(rooms: set[Room], room: Room) -> bool:
    was_there = room in rooms
    rooms.discard(room)
    return was_there


def _number_of(value: object) -> int | None:
    """MessagePack from Node.js can carry a large integer as a float."""
    if isinstance(value, int | float) and 0 <= value <= MAX_NUMBER and value % 1 == 0:
        return int(value)
    return None


def _is_text_or_none(value: object) -> TypeGuard[str | None]:
    return value is None or isinstance(value, str)


def _dict_of(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _list_of(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _rooms_of(value: object) -> list[Room]:
    return list(filter(_is_text_or_none, _list_of(value)))


def _pairs_of(value: object) -> list[tuple[Room, str | None]]:
    """The well-formed entries of a list of rooms with tickets or reasons."""
    pairs = (_rooms_of(_list_of(entry)[:2]) for entry in _list_of(value))
    return [(pair[0], pair[1]) for pair in pairs if len(pair) == 2]
