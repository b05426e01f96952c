"""Plays `docs/tutorial.md` from top to bottom in each language, with the page's own blocks, and checks what its text promises."""

import json
import re
import signal
import urllib.request
import uuid
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest
from harness import Process, until
from tutorial_reader import Reader

pytestmark = pytest.mark.slow


class Servers:
    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._commands = {name: reader.follow_until(f"serve.sh {name} ") for name in "abc"}
        self.running: dict[str, Process] = {}
        self.start(*"abc")

    def start(self, *names: str) -> None:
        self.running |= {name: self._reader.start(self._commands[name]) for name in names}
        until(lambda: all(map(self._is_linked, "abc")), "the dashboards show three servers")

    def stop(self, name: str) -> None:
        self.running[name].signal(signal.SIGINT)
        assert self.running[name].wait() == 0

    def restart_all(self) -> None:
        for name in "abc":
            self.stop(name)
            self.start(name)

    def get(self, name: str, path: str) -> Any:
        """The JSON of a status route, or `None` if the request fails."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._commands[name].split()[-1]}{path}") as response:
                return json.load(response)
        except (OSError, HTTPException):
            return None

    def _is_linked(self, name: str) -> bool:
        status = self.get(name, "/status")
        return bool(status) and not status["why_not_ready"] and [link["state"] for link in status["links"]].count("up") == 2


@pytest.mark.parametrize("language", ["Node.js", "Python", "Rust"])
def test_the_tutorial_runs_as_printed(tmp_path: Path, language: str) -> None:
    reader = Reader(tmp_path, language)

    # One server
    alone = reader.start(reader.follow_until(r"^node server|uvicorn server|^cargo run"))
    on_a = reader.follow_until("node client.mjs")
    ann, bob = reader.start(on_a), reader.start(on_a)
    converse(ann, bob)

    # Three servers
    alone.signal(signal.SIGINT)
    assert alone.wait() == 0
    servers = Servers(reader)
    bob.kill()
    on_c = reader.follow_until("node client.mjs")
    bob = reader.start(on_c)
    converse(ann, bob)

    # Stop one, and stall one
    servers.stop("b")
    converse(ann, bob)
    servers.start("b")
    witness = reader.start(on_a)
    converse(ann, witness)
    servers.running["c"].signal(signal.SIGSTOP)
    type_lines(ann, "stalled")
    expect_lines(witness, "stalled")
    servers.running["c"].signal(signal.SIGCONT)
    expect_lines(bob, "stalled")

    # Miss nothing
    reader.follow_through("keepUp")
    ann, bob = replace(reader, {ann: on_a, bob: on_c})
    converse(ann, bob)
    servers.stop("c")
    type_lines(ann, "away")
    expect_lines(witness, "away")
    witness.kill()
    servers.start("c")
    expect_lines(bob, "away")

    # Who is here
    reader.follow_through("listPresence")
    servers.restart_all()
    ann, bob = replace(reader, {ann: on_a, bob: on_c})
    until(lambda: shows_people(ann, 2) and shows_people(bob, 2))
    bob.kill()
    until(lambda: shows_people(ann, 1))
    bob = reader.start(on_c)

    # Deploy without loss
    for name, author, listener in [("b", ann, bob), ("c", ann, bob), ("a", bob, ann)]:
        converse(ann, bob)
        servers.stop(name)
        type_lines(author, f"without {name}")
        servers.start(name)
        expect_lines(listener, f"without {name}")
    assert "missing" not in ann.output + bob.output
    report = servers.get("b", "/cluster")
    assert "crashed" not in [entry["kind"] for entry in report["problems"] + report["incidents"]], report
    until(lambda: servers.get("b", "/cluster")["healthy"], lambda: servers.get("b", "/cluster"))

    # Acknowledge without loss, from `docs/recipes.md`
    if language == "Rust":
        reader.use_rust_server("examples/tutorial/acknowledge.rs")
    posting = {client: reader.follow_until("^node posts.mjs") for client in (ann, bob)}
    servers.restart_all()
    ann, bob = replace(reader, posting)
    type_lines(ann, "before")
    bob.wait_for("> before 1")
    reader.run(reader.follow_until("^kill -9"))
    assert servers.running["a"].wait() == -signal.SIGKILL
    type_lines(ann, "after")
    servers.start("a")
    for client in ann, bob:
        client.wait_for("> before", 3)
        client.wait_for("> after", 3)
        assert len(client.lines) == len(set(client.lines)) == 6
    assert not reader.remaining


def replace(reader: Reader, commands: dict[Process, str]) -> list[Process]:
    for client in commands:
        client.kill()
    return [reader.start(command) for command in commands.values()]


def converse(one: Process, other: Process) -> None:
    """Repeats a line until it has passed in both directions, because the clients may not be in the room yet."""
    line = uuid.uuid4().hex

    def has_passed() -> bool:
        one.write_line(line)
        other.write_line(line)
        return line in one.output and line in other.output

    until(has_passed)


def type_lines(client: Process, text: str) -> None:
    for number in "123":
        client.write_line(f"{text} {number}")


def expect_lines(client: Process, text: str) -> None:
    client.wait_for(f"> {text} ", 3)
    assert re.findall(f"> {text} (.*)", client.output) == ["1", "2", "3"]


def shows_people(client: Process, count: int) -> bool:
    return re.findall(r"(\d+) in the lobby", client.output)[-1:] == [str(count)]
