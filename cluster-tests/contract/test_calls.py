"""A call succeeds only with every answer that it is owed, and results come in the order of their answers.

Servers of all languages make the same calls at once, so that they share each fault. Their control clients order these with:

- `call`: returns the answers, or "failed". Its `way` is `acks` for an acknowledged emit, which is `call` in Python, `native` for the same
  in Rust's native API, `servers` for an acknowledged server event, or `list`. A server answers `question` with its id, unless it is the
  `holder`.
- `overlap`: makes pairs of overlapping calls, and returns the order in which each pair has finished.
- `precede`: makes calls in a row, and tells the room `observer` of each response, and of each server event `mark`.
- `follow`: sends `mark`, or a broadcast to `observer`.
- `block`: blocks the event loop while a file exists.
- `native client`, in Rust: adds one to a room. It holds its acknowledgements, or echoes.
"""

import itertools
import json
import re
import signal
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from harness import DEADLINE_SECONDS, JsClient, at_end, scope, until
from isolation import IS_SLOW
from languages import needs_rust
from stage import Cluster, Server, describe
from web_servers import slow

pytestmark = needs_rust
CALLERS = ["Rust", "Node.js", "asyncio", "threads", *["gevent"] * IS_SLOW]
FAILED = "failed"
# Longer than the 4 s after which a silent server seems dead.
HASTY_SECONDS = 5.5
ROUNDS = 100

Outcome = list[Any] | str
_numbers = itertools.count()


def describe_call(way: str, *rooms: str, seconds: float = 30, data: object = "yes", event: str = "question") -> dict[str, object]:
    return {"way": way, "rooms": rooms, "event": event, "data": data, "timeoutMs": int(seconds * 1000)}


class Calls:
    """Begins the same call on several servers."""

    def __init__(self, callers: Sequence[Server], way: str, *rooms: str, holder: str = "", **fields: Any) -> None:
        self.name = f"{way} {rooms} {fields}"
        self._results = {}
        for caller in callers:
            if way != "native" or caller.language == "Rust":
                data = {"caller": caller.id, "holder": holder} if way == "servers" else "yes"
                self._results[caller] = caller.control.begin_call("call", describe_call(way, *rooms, data=data, **fields))

    def outcomes(self) -> dict[Server, Outcome]:
        return {caller: normalized(result()) for caller, result in self._results.items()}


def normalized(outcome: Outcome) -> Outcome:
    """Rust knows only the first 16 characters of a socket id."""
    return outcome if isinstance(outcome, str) else sorted(answer[:16] for answer in outcome)


def faults(expected: Outcome | Callable[[Server], Outcome], *all_calls: Calls) -> list[str]:
    """Waits for calls, and describes each unexpected outcome. A test goes on after a fault, so that it reports all of them."""
    found = []
    for calls in all_calls:
        for caller, outcome in calls.outcomes().items():
            wanted = normalized(expected(caller) if callable(expected) else expected)
            if outcome != wanted:
                found.append(f"{calls.name} in {caller.language}: {outcome} instead of {wanted}")
    return found


def others(servers: Sequence[Server]) -> Callable[[Server], Outcome]:
    """The answers to a server event."""
    return lambda caller: [server.id for server in servers if server is not caller]


def wait_until_dead(callers: Sequence[Server], *peers: Server) -> None:
    def sees_dead(caller: Server) -> bool:
        with urllib.request.urlopen(f"http://{caller.admin}/status", timeout=DEADLINE_SECONDS) as response:
            states = {member["id"]: member["state"] for member in json.load(response)["members"]}
        return all(states.get(peer.id, "dead") == "dead" for peer in peers)

    until(lambda: all(map(sees_dead, callers)), "the other servers seem dead")


class Stage:
    """The callers, which stay healthy, and the peers that a test adds."""

    def __init__(self) -> None:
        self.cluster = Cluster(*CALLERS)
        self.callers = self.cluster.servers

    def add(self, *languages: str) -> list[Server]:
        self.cluster.add(*languages)
        peers = self.cluster.servers[len(self.callers) :]
        at_end(self._remove, peers)
        return peers

    def _remove(self, peers: Sequence[Server]) -> None:
        for peer in peers:
            peer.resume()
        self.cluster.shut_down(*peers)
        wait_until_dead(self.callers, *peers)

    def member(self, server: Server, room: str, holds: bool = False) -> JsClient:
        """Adds a client to a room. A Rust server also gets a native client, in a room of its own because Python would list it."""
        if server.language == "Rust":
            server.control.call("native client", f"native {room}", holds)
        client = self.cluster.client(server, auth={"join": [room]}, holds=holds)
        # A broadcast arrives only once its sender has a route to the room.
        for caller in self.callers:
            caller.control.begin_call("step", describe("emit", room, event="routed", messages=[[]]))
        until(lambda: len(client.received("routed")) == len(self.callers), lambda: client)
        return client

    def call(self, way: str, *rooms: str, **fields: Any) -> Calls:
        return Calls(self.callers, way, *rooms, **fields)

    def collect(self, *rooms: str, **fields: Any) -> Calls:
        """An acknowledged emit to any number of clients. Python's `call` takes only the first answer."""
        return Calls([caller for caller in self.callers if caller.language in ("Rust", "Node.js")], "acks", *rooms, **fields)

    def ask(self, server: Server, client: JsClient, room: str, **fields: Any) -> list[Calls]:
        """Acknowledged emits to a `member`, by its room and by its id."""
        native = [self.call("native", f"native {room}", **fields)] if server.language == "Rust" else []
        return [self.call("acks", room, **fields), self.call("acks", client.sid, **fields), *native]


@pytest.fixture(scope="module")
def stage() -> Iterator[Stage]:
    with scope():
        yield Stage()


@pytest.fixture
def room() -> str:
    """A room that no other test has used."""
    return f"healthy {next(_numbers)}"


@pytest.mark.parametrize("languages", ["Rust Node.js asyncio", *slow("threads gevent")])
def test_a_call_waits_for_a_stalled_server_only_if_that_owes_an_answer(stage: Stage, room: str, languages: str) -> None:
    peers = stage.add(*languages.split())
    healthy = stage.callers[0]
    witness = stage.member(healthy, room)
    rooms = [f"on {peer.id} in {peer.language}" for peer in peers]
    members = [(peer, stage.member(peer, there), there) for peer, there in zip(peers, rooms, strict=True)]
    both = [room, rooms[0]]

    def ask_members(**fields: Any) -> list[Calls]:
        return [calls for member in members for calls in stage.ask(*member, **fields)]

    for peer in peers:
        peer.stall()
    patient, patient_event, patient_pair = ask_members(), stage.call("servers"), stage.collect(*both)
    hasty = [*ask_members(seconds=HASTY_SECONDS), stage.call("servers", seconds=HASTY_SECONDS)]
    hasty += [stage.collect(*both, seconds=HASTY_SECONDS), stage.collect(seconds=HASTY_SECONDS)]
    lists = [stage.call("list", *both)]
    found = faults(["yes"], *stage.ask(healthy, witness, room))
    found += faults([witness.sid], stage.call("list", room))

    wait_until_dead(stage.callers, *peers)
    lists.append(stage.call("list", *both))
    patient += ask_members()
    late_event = stage.call("servers")
    hasty += [*ask_members(seconds=1), stage.call("servers", seconds=1)]
    found += faults(["yes"], *stage.ask(healthy, witness, room))
    found += faults(FAILED, *hasty)

    for peer in peers:
        peer.resume()
    found += faults(["yes"], *patient)
    found += faults(["yes", "yes"], patient_pair)
    found += faults([witness.sid, members[0][1].sid], *lists)
    found += faults(others(stage.cluster.servers), patient_event, late_event)
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("language", "ending"),
    [
        pytest.param(language, ending, id=f"{language}-{ending.name}", marks=[pytest.mark.slow] * (language not in quick))
        for ending, quick in [(signal.SIGTERM, ["Rust", "Node.js", "asyncio"]), (signal.SIGKILL, ["Rust"])]
        for language in ["Rust", "Node.js", "asyncio", "threads", "gevent"]
    ],
)
def test_the_end_of_a_server_fails_only_the_calls_that_it_owes_an_answer(
    stage: Stage, room: str, language: str, ending: signal.Signals
) -> None:
    [peer] = stage.add(language)
    healthy, there = stage.callers[1], f"on {peer.id}"
    witness, member = stage.member(healthy, room), stage.member(peer, there, holds=True)
    count = len(stage.callers)

    owed, event = stage.ask(peer, member, there, seconds=2), stage.call("servers", holder=peer.id, seconds=2)
    until(lambda: len(member.received("question")) == 2 * count, lambda: member)
    # Python runs one handler at a time.
    peer.process.wait_for("holds the call", count if language in ("Rust", "Node.js") else 1)
    # So that the server has not responded to the next calls when it ends.
    peer.stall()
    unowed, lists = stage.ask(healthy, witness, room), stage.call("list", room, there)
    until(lambda: len(witness.received("question")) == 2 * count, lambda: witness)
    if ending == signal.SIGKILL:
        peer.process.kill()
    else:
        peer.process.signal(ending)
        peer.resume()

    found = faults(["yes"], *unowed)
    # In a graceful shutdown, the server may still list its client.
    allowed = [normalized([witness.sid]), *[normalized([witness.sid, member.sid])] * (ending == signal.SIGTERM)]
    found += [f"list in {caller.language}: {outcome}" for caller, outcome in lists.outcomes().items() if outcome not in allowed]
    found += faults(FAILED, *owed)
    begun = re.findall(r"holds the call of (\w+);", peer.process.output)
    found += [f"servers in {it.language}: {outcome}" for it, outcome in event.outcomes().items() if it.id in begun and outcome != FAILED]

    peer.process.wait()
    wait_until_dead(stage.callers, peer)
    found += faults([], stage.collect(there), stage.collect(member.sid), stage.call("native", f"native {there}"))
    found += faults(["yes"], *stage.ask(healthy, witness, room))
    found += faults(others(stage.callers), stage.call("servers"))
    found += faults([witness.sid], stage.call("list", room, there))
    assert not found, "\n".join(found)


@pytest.mark.parametrize("language", ["Node.js", "asyncio"])
def test_a_blocked_event_loop_delays_only_the_calls_that_select_its_clients(stage: Stage, room: str, language: str, tmp_path: Path) -> None:
    [peer] = stage.add(language)
    healthy, there = stage.callers[0], f"on {peer.id}"
    witness, member = stage.member(healthy, room), stage.member(peer, there)
    flag = tmp_path / "blocked"
    flag.touch()
    peer.control.begin_call("block", str(flag))
    peer.process.wait_for("blocked")

    acks, lists = stage.ask(peer, member, there), stage.call("list", room, there)
    found = faults(["yes"], *stage.ask(healthy, witness, room))
    found += faults([witness.sid], stage.call("list", room))
    # Last, because requests wait behind a server event, whose handler may join a room.
    event = stage.call("servers")
    flag.unlink()
    found += faults(["yes"], *acks)
    found += faults([witness.sid, member.sid], lists)
    found += faults(others(stage.cluster.servers), event)
    assert not found, "\n".join(found)


def test_a_slow_client_delays_no_other_call(stage: Stage, room: str) -> None:
    for server in stage.callers:
        slow_room, quick_room = f"{room} slow {server.id}", f"{room} quick {server.id}"
        holder, other = stage.member(server, slow_room, holds=True), stage.member(server, quick_room)
        earlier = stage.call("acks", slow_room)
        until(lambda holder=holder: len(holder.received("question")) == len(stage.callers), holder)
        assert not faults(["yes"], stage.call("acks", quick_room))
        assert not faults([other.sid], stage.call("list", quick_room))
        holder.acknowledge()
        assert not faults(["yes"], earlier)


@pytest.mark.parametrize("way", ["acks", "servers", "list"])
def test_overlapping_calls_finish_in_the_order_of_their_answers(stage: Stage, room: str, way: str) -> None:
    """Threads that wait in a call wake in any order, so they play only the callbacks of emits."""
    callers = [caller for caller in stage.callers if way == "acks" or caller.language in ("Rust", "Node.js", "asyncio")]
    found = []
    for responder in stage.callers[:1] if way == "servers" else stage.callers:
        there = f"{room} {responder.id}"
        stage.member(responder, there)
        call = describe_call(way, there, data={"holder": ""})
        results = {caller: caller.control.begin_call("overlap", call, ROUNDS) for caller in callers}
        for caller, result in results.items():
            if swaps := ROUNDS - result().count([0, 1]):
                found.append(f"{swaps} swaps in {caller.language}, with a client in {responder.language}")
    assert not found, "\n".join(found)


def test_a_list_in_rust_reads_its_local_part_last(stage: Stage, room: str) -> None:
    rust = stage.callers[0]
    [peer] = stage.add("Rust")
    leaving = stage.member(rust, room)
    stage.member(peer, f"{room} there")
    peer.stall()
    lists = Calls([rust], "list", room, f"{room} there")
    leaving.call("leave", room)
    peer.resume()
    assert leaving.sid[:16] not in lists.outcomes()[rust]


# In Rust, the tasks of a client's acknowledgement and of its next event have no order, so another language responds.
@pytest.mark.parametrize(
    "languages", ["Rust Node.js", "Node.js Node.js", "asyncio asyncio", "threads threads", *slow("gevent gevent", "Node.js asyncio")]
)
def test_a_later_event_or_broadcast_does_not_overtake_a_response(languages: str) -> None:
    """With a third server, a call would also wait for that one's response."""
    cluster = Cluster(*languages.split())
    caller, responder = cluster.servers
    overtaken = {}
    # In Rust and Python, the application gets a response in a task, for which a broadcast to a client does not wait.
    for way in ["event", "broadcast"] if caller.language == "Node.js" else ["event"]:
        observer = cluster.client(caller, auth={"join": ["observer"]})
        cluster.client(responder, auth={"join": [way]}, follows=way)
        caller.control.call("precede", describe_call("acks", way), ROUNDS)
        until(lambda observer=observer: len(observer.received("said")) == 2 * ROUNDS, observer)
        said = observer.received("said")
        overtaken[way] = sum(said.index(f"{way} {number}") < said.index(f"response {number}") for number in range(ROUNDS))
        observer.leave()
    assert overtaken == dict.fromkeys(overtaken, 0)
