"""A program with its child processes, none of which outlives the test process."""

import contextlib
import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence

from ._trace import Tail

# Starts the program only once its guard runs.
GATE = 'read -r go && exec "$@" </dev/null'
# Kills the process group `$0` when standard input closes, as it does when this process is killed.
GUARD = 'read -r never; kill -9 "-$0"'
MAX_LINES = 100
MAX_LINE_BYTES = 2000
# A child that has left the process group may keep the output open.
OUTPUT_SECONDS = 5


class Program:
    def __init__(self, command: Sequence[str], cwd: str, env: Mapping[str, str]) -> None:
        self.output = Tail(MAX_LINES)
        # Set once all its processes have ended, and the output is complete.
        self.exit_code: int | None = None
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", GATE, "sh", *command],
            cwd=cwd,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        assert self._process.stdin
        with self._process.stdin as gate:
            # It has its own session, because it must run while the program is frozen, and survive
            # the terminal's signals.
            self._guard = subprocess.Popen(
                ["/bin/sh", "-c", GUARD, str(self._process.pid)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            gate.write(b"\n")
        self._reader = threading.Thread(target=self._read, name="roomcast output", daemon=True)
        self._reaper = threading.Thread(target=self._reap, name="roomcast reaper", daemon=True)
        self._reader.start()
        self._reaper.start()

    def terminate(self) -> None:
        """Signals only the first process, as a container runtime does."""
        self._process.terminate()

    def signal_all(self, number: signal.Signals) -> None:
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, number)

    def join(self) -> None:
        self._reaper.join()

    def _read(self) -> None:
        assert self._process.stdout
        with self._process.stdout as output:
            while line := output.readline(MAX_LINE_BYTES):
                self.output.add("  " + line.decode(errors="replace").rstrip())

    def _reap(self) -> None:
        code = self._process.wait()
        self._guard.communicate()
        self._reader.join(OUTPUT_SECONDS)
        self.exit_code = code
