"""Takes the code blocks of the tutorial and its recipe in order, and does with each what its paragraph says, in its own home folder."""

import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from harness import REPOSITORY, Process, free_port

# On a busy machine, the defaults would cut a drain short, and let messages expire.
PATIENT = {"ROOMCAST_DRAIN_TIMEOUT": "20s", "ROOMCAST_MISSED_TIME": "5m"}
DOWNLOAD = r"(.*npm config|npm install|python3 -m venv|\S*pip install|git clone) .*"
PORT = r"\b[379]00[123]\b"


class Block(NamedTuple):
    paragraph: str
    kind: str
    code: str


def blocks(page: str, language: str) -> Iterator[Block]:
    """A bold label at the start of a paragraph names the languages, up to the next label or heading."""
    applies, paragraph = True, ""
    for kind, code, prose in re.findall(r"^```(\w+)\n(.*?)^```|^(\S.*?)\n\n", page, re.MULTILINE | re.DOTALL):
        paragraph = prose or paragraph
        if label := re.match(r"\*\*.*?\*\*|#", prose):
            applies = language in label[0] or label[0] in ("#", "**All languages.**")
        if kind and applies:
            yield Block(paragraph, kind, code)


class Reader:
    def __init__(self, home: Path, language: str) -> None:
        sections = (REPOSITORY / "docs/recipes.md").read_text().split("\n## ")
        [recipe] = [section for section in sections if section.startswith("Acknowledge without loss\n")]
        page = (REPOSITORY / "docs/tutorial.md").read_text() + f"\n## {recipe}"
        self.ports = {port: str(free_port()) for port in set(re.findall(PORT, page))}
        self.remaining = list(blocks(self._with_ports(page), language))
        self._home = home
        self._env = {**PATIENT, "HOME": home, "PATH": f"{home}/bin:{os.environ['PATH']}", "npm_config_offline": "true"}
        self._link_packages(language)

    def follow_until(self, pattern: str) -> str:
        """Applies the blocks before the next command that matches, and returns that command."""
        while not re.search(pattern, self.remaining[0].code, re.MULTILINE):
            self._apply(self.remaining.pop(0))
        return self.remaining.pop(0).code

    def follow_through(self, text: str) -> None:
        """Applies the blocks up to and including the next one with this text."""
        while text not in (block := self.remaining.pop(0)).code:
            self._apply(block)
        self._apply(block)

    def run(self, commands: str) -> None:
        assert self._shell(commands).wait() == 0, commands

    def start(self, commands: str) -> Process:
        """The last command replaces the shell, so that it gets the signals."""
        return self._shell(re.sub(r"[^&\n]+\n\Z", r" exec \g<0>", commands))

    def use_rust_server(self, source: str) -> None:
        """Builds this file of the repository as the example `hello`."""
        example = self._home / "hello-server/examples/hello.rs"
        example.parent.mkdir(exist_ok=True)
        example.write_text(self._with_ports((REPOSITORY / source).read_text()))
        self._compile(example)

    def _apply(self, block: Block) -> None:
        if block.kind == "sh":
            self.run(re.sub(DOWNLOAD, ":", block.code))
        else:
            self._edit(block)

    def _shell(self, commands: str) -> Process:
        return Process("sh", "-ec", f"cd ~/hello-client\n{commands}", env=self._env)

    def _with_ports(self, text: str) -> str:
        return re.sub(PORT, lambda port: self.ports[port[0]], text)

    def _edit(self, block: Block) -> None:
        [name] = re.findall(r"`~/(.*?)`", block.paragraph)
        file = self._home / name
        text = "" if "Save this" in block.paragraph else file.read_text()
        if place := re.search(r"after the line with `(.*?)`", block.paragraph):
            [line] = [line for line in text.splitlines(keepends=True) if place[1] in line]
            text = text.replace(line, line + block.code)
        else:
            assert not text or "at the end" in block.paragraph
            text += block.code
        file.write_text(text)
        if file.suffix == ".rs":
            self._compile(file)

    def _link_packages(self, language: str) -> None:
        """Puts this checkout's builds in place of the page's downloads, which need a release and the registries."""
        package = REPOSITORY / "src/nodejs"
        modules = self._home / "hello-client/node_modules"
        modules.mkdir(parents=True)
        (modules / "socket.io-client").symlink_to(package / "node_modules/socket.io-client")
        if language == "Node.js":
            (modules / "socket.io").symlink_to(package / "node_modules/socket.io")
            (modules / "roomcast").symlink_to(package)
        elif language == "Python":
            self._script("hello-client/.venv/bin/uvicorn", f'exec {shlex.quote(sys.executable)} -m uvicorn "$@"')
        else:
            shutil.copytree(REPOSITORY / "src/client", self._home / "hello-server/src/client")
            self.use_rust_server("examples/hello.rs")
            self._script("bin/cargo", '[ "$*" = "run --example hello" ] && exec examples/hello')

    def _script(self, name: str, command: str) -> None:
        file = self._home / name
        file.parent.mkdir(parents=True)
        file.write_text(f"#!/bin/sh\n{command}\n")
        file.chmod(0o755)

    def _compile(self, example: Path) -> None:
        """Uses the libraries that `prepare.sh programs` has built and listed."""
        options = ["--edition=2024", "-Cstrip=debuginfo"]
        for line in (Path(os.environ["CHAT"]).parents[1] / "artifacts.json").read_text().splitlines():
            artifact = json.loads(line)
            file = Path(artifact.get("filenames", [""])[0])
            # Each crate has its own folder, and the libraries need their procedural macros too.
            options.append(f"-L{file.parent}")
            if file.suffix == ".rlib":
                options.append(f"--extern={artifact['target']['name'].replace('-', '_')}={file}")
        program = example.with_suffix("")
        # The previous version may still run.
        program.unlink(missing_ok=True)
        assert Process("rustc", example, "-o", program, *dict.fromkeys(options)).popen.wait() == 0
