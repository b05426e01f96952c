"""Turns the user's description of a server into a command and an environment."""

import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence

IMPORT_STRING = re.compile(r"[\w.]+:[\w.]+")
ADDRESS_VARIABLE = re.compile(r"\$(PORT|HTTP)\b|\$\{(PORT|HTTP)\}")
OWN_VARIABLES = [
    "HTTP",
    "PORT",
    *(f"ROOMCAST_{name}" for name in ["ADVERTISE", "ID", "LISTEN", "SECRET", "SEEDS", "STATUS"]),
]
# The settings of a real deployment. They are empty rather than unset, so that a `.env` file does
# not supply them.
CLEARED = [
    "POD_IP",
    *(
        f"ROOMCAST_{name}"
        for name in ["APP_PROBE", "CERT", "CERT_CA", "CERT_KEY", "CONTAINER", "REDIS"]
    ),
]


class Launch:
    def __init__(
        self,
        server: str | Sequence[str],
        cwd: str | os.PathLike[str] | None,
        env: Mapping[str, str],
    ) -> None:
        self.cwd = os.path.abspath(cwd or ".")
        if not os.path.isdir(self.cwd):
            raise ValueError(f"invalid argument cwd: there is no folder {self.cwd}")
        if taken := [name for name in OWN_VARIABLES if name in env]:
            raise ValueError(f"invalid argument env: the cluster sets {', '.join(taken)}")
        if not all(isinstance(text, str) for item in env.items() for text in item):
            raise TypeError("invalid argument env: expected strings as names and values")
        self._env = dict(env)
        # An empty `PATH` would stand for the working directory.
        path = os.environ.get("PATH") or os.defpath
        self._inherited = {
            **os.environ,
            **dict.fromkeys(CLEARED, ""),
            # The tests may run without an activated virtual environment.
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), path]),
            "NO_COLOR": "1",
            "PYTHONUNBUFFERED": "1",
            "WEB_CONCURRENCY": "1",
        }
        if isinstance(server, str) and IMPORT_STRING.fullmatch(server):
            self._words = [
                sys.executable,
                os.path.join(os.path.dirname(__file__), "_serve.py"),
                server,
            ]
            # It finds what the test can import.
            self._inherited["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        else:
            self._words = _words(server)

    def sets(self, variable: str) -> bool:
        """Whether the test has passed this variable in `env`."""
        return variable in self._env

    def command(self, own: Mapping[str, str]) -> list[str]:
        return [
            ADDRESS_VARIABLE.sub(lambda match: own[match[1] or match[2]], word)
            for word in self._words
        ]

    def env(self, own: Mapping[str, str]) -> dict[str, str]:
        return {**self._inherited, **own, **self._env}


def _words(server: object) -> list[str]:
    words = shlex.split(server) if isinstance(server, str) else server
    if (
        isinstance(words, Sequence)
        and words
        and all(isinstance(word, str | os.PathLike) for word in words)
    ):
        return [os.fspath(word) for word in words]
    raise TypeError(
        f'invalid server {server!r}: expected an import string like "app:app", or a command like '
        '"python app.py $PORT"'
    )
