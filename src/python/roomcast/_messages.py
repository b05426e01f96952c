"""The headers of the engine's messages, which `bridge/messages.rs` defines."""

from typing import Literal, TypeAlias, TypedDict

MemberState: TypeAlias = Literal["live", "suspect", "unreachable", "leaving", "dead"]
"""The state of a server, as another one sees it.

- `live`: a link to the server is up.
- `suspect`: the link has ended or is silent, but the server may still run.
- `unreachable`: gossip reports the server as alive, but no link comes up.
- `leaving`: the server has announced its shutdown. It is removed as soon as it has ended.
- `dead`: both the link and gossip indicate that the server is gone.
"""


class Answer(TypedDict):
    answerTo: int
    failed: bool
    attachments: list[int]


class _Failures(TypedDict, total=False):
    #: A text for each missing server that has failed or was busy.
    failures: list[str]


class Done(_Failures):
    answerTo: int
    missing: list[str]
    error: str | None


class Log(TypedDict):
    level: Literal["DEBUG", "INFO", "WARN", "ERROR"]


class Overflow(TypedDict):
    lost: int


class Displaced(TypedDict):
    displaced: bool


class Passed(TypedDict):
    passed: int


class Flush(TypedDict):
    session: str


class Evict(TypedDict):
    session: str


class Rebalance(TypedDict):
    session: int


class _Event(TypedDict):
    event: Literal["join", "state", "leave", "lost"]
    id: str


class Event(_Event, total=False):
    address: str
    state: MemberState
    messages: int
    outgoing: bool


class ServerEvent(TypedDict):
    event: int
    handler: int
    server: str


class Write(TypedDict):
    to: list[int]
    attachments: list[int]
    ack: dict[Literal["own", "request"], int] | None


class Rooms(TypedDict):
    to: list[int]
    rooms: list[str | int]


class Disconnect(TypedDict):
    to: list[int]
    close: bool


class RequestEnded(TypedDict):
    request: int


class HttpRequest(TypedDict):
    exchange: int
    step: Literal["request"]
    method: str
    query: str
    headers: list[tuple[str, str]]
    client: str
    isBroken: bool


class HttpResponse(TypedDict):
    exchange: int
    step: Literal["response"]
    status: int
    headers: list[tuple[str, str]]


class ExchangeState(TypedDict):
    exchange: int
    step: Literal["readable", "writable", "stalled", "broken", "closed"]


Step = HttpRequest | HttpResponse | ExchangeState
