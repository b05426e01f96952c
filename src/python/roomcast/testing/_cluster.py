"""The servers of a test, each in its own process, and the faults between them."""

import dataclasses
import itertools
import math
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any

from ._client import AsyncClient, Connection
from ._hosts import DOMAIN_VARIABLE, Hosts
from ._launch import Launch
from ._relay import Relay, Rule
from ._server import OWN_SETTINGS, Server
from ._trace import Trace
from ._waiting import ClusterError, Waiter

__tracebackhide__ = True
# The least time that a process gets to start or to end.
PROCESS_SECONDS = 60
# The number of ended incarnations whose output is kept.
MAX_ENDED = 10

# For the report of a failed test.
open_clusters: list["AsyncCluster"] = []


class AsyncCluster:
    """The servers of an asynchronous test, each in its own process.

    Create it with `start`. The servers are numbered from 0, and have the ids `s0`, `s1` and so on.
    Times are in seconds. If a server exits by itself, the next wait raises `ClusterError`. So does
    the use of a closed cluster, except for `trace` and `close`.

    It works under asyncio and Trio. It is not bound to an event loop, and its waits do not block
    the loop.

    Example:
        ```python
        async with await AsyncCluster.start(2, "app:app") as cluster:
            ann = await cluster.client(0)
            bob = await cluster.client(1)
            await ann.emit("say", "hello")
            assert await bob.next("said") == "hello"
        ```
    """

    def __init__(
        self,
        count: int,
        launch: Launch,
        socketio_path: str,
        timeout: float,
        hosts: Sequence[str] | None,
        is_blocking: bool,
    ) -> None:
        if sys.platform == "win32":
            raise NotImplementedError("roomcast.testing needs Linux or macOS")
        if type(count) is not int or count < 1:
            raise ValueError(f"invalid argument count: expected a number of servers, not {count!r}")
        if hosts is not None and launch.sets(DOMAIN_VARIABLE):
            raise ValueError(
                f"invalid argument env: with `hosts`, the cluster sets {DOMAIN_VARIABLE}"
            )
        self._hosts = None if hosts is None else Hosts(hosts, count)
        self._waiter = Waiter(
            _number("timeout", timeout), is_blocking, self._find_problem, self.trace
        )
        self._process_timeout = max(timeout, PROCESS_SECONDS)
        self._count = count
        self._launch = launch
        self._path = f"/{socketio_path.strip('/')}/"
        self._secret = secrets.token_hex(32)
        self._running: dict[int, Server] = {}
        self._ended: list[Server] = []
        self._connections: list[Connection] = []
        self._trace = Trace()
        self._is_closed = False
        self._folder = tempfile.mkdtemp(prefix="roomcast-")
        self._relay = Relay()
        open_clusters.append(self)

    @classmethod
    async def start(
        cls,
        count: int,
        server: str | Sequence[str],
        *,
        cwd: str | os.PathLike[str] | None = None,
        env: Mapping[str, str] | None = None,
        socketio_path: str = "socket.io",
        timeout: float = 10,
        hosts: Sequence[str] | None = None,
    ) -> "AsyncCluster":
        """Starts the servers, and waits until they are linked.

        Use the result as a context manager, or call `close`. The managers are configured through
        `ROOMCAST_*` variables, so do not pass them an `id`, `listen`, `advertise` or `seeds`.

        Args:
            count: The number of servers.
            server: An import string such as `"app:app"`, which uvicorn serves for ASGI, and
                gunicorn for threads or gevent. Or a command, as a string or a list, that starts one
                worker on the port `$PORT` or the address `$HTTP`. Both are also environment
                variables. There is no shell.
            cwd: The servers' working directory, by default that of the test.
            env: Environment variables for the servers, in addition to those of the test.
            socketio_path: The path at which the servers serve Socket.IO.
            timeout: How many seconds each wait of the cluster and its clients may take. A server
                gets at least 60 s to start or to end.
            hosts: The host of each server, in order, such as `["a", "a", "b", "c"]`. A host's name
                is the failure domain of its servers, so do not pass them a `failure_domain`. Each
                host needs its own loopback address, from 127.0.0.2 on. By default, all servers
                share one address, and the cluster names no failure domain.

        Returns:
            The running cluster.

        Raises:
            ClusterError: If a server ends, does not become ready, or does not use roomcast, or the
                system lacks a loopback address for a host.
            ValueError: If `count`, `cwd`, `timeout` or `hosts` is invalid, or `env` has a variable
                that the cluster sets.
            TypeError: If `server`, `env` or `hosts` has the wrong type.
            NotImplementedError: On Windows.

        Example:
            ```python
            async with await AsyncCluster.start(2, "uvicorn app:app --port $PORT") as cluster:
                print(cluster.url(0))
            ```
        """
        cluster = cls(
            count, Launch(server, cwd, env or {}), socketio_path, timeout, hosts, is_blocking=False
        )
        await cluster._start()
        return cluster

    def url(self, server: int) -> str:
        """Returns the URL of a running server, for your own clients. It changes with a restart.

        Args:
            server: The number of the server.

        Returns:
            A URL such as `http://127.0.0.1:41234`.

        Raises:
            ValueError: If no such server runs.

        Example:
            ```python
            print(cluster.url(0))
            ```
        """
        return self._server(server).url

    async def client(
        self,
        server: int,
        *,
        namespace: str = "/",
        prepare: Callable[[Any], object] | None = None,
        **options: Any,
    ) -> AsyncClient:
        """Connects an official client to a server, and waits until it is connected.

        Args:
            server: The number of the server.
            namespace: The namespace to connect to.
            prepare: Gets the `socketio.Client` before it connects. `roomcast.keep_up` enables
                replay.
            **options: `auth`, `headers`, `socketio_path` and `transports`, which is `["websocket"]`
                by default, and the arguments of `socketio.Client`.

        Returns:
            The connected client.

        Raises:
            ClusterError: If the server refuses the client, or does not accept it in time.
            ValueError: If no such server runs.
            ImportError: If `python-socketio[client]` is not installed.

        Example:
            ```python
            ann = await cluster.client(0, auth={"user": "Ann"}, prepare=roomcast.keep_up)
            ```
        """
        name = f"client {len(self._connections)}"
        defaults = {
            "transports": ["websocket"],
            "socketio_path": self._path,
            "request_timeout": self._process_timeout,
        }
        connection = Connection(
            name,
            self._server(server),
            self._successor,
            self._trace,
            namespace,
            {**defaults, **options},
        )
        if prepare:
            prepare(connection.socket)
        self._connections.append(connection)
        connection.connect(self._waiter.timeout)
        await self._waiter.until(
            lambda: connection.refusal or connection.has_connected,
            lambda: f"{name} did not connect to s{server}",
        )
        if not connection.has_connected:
            raise self._waiter.error(f"{name} did not connect to s{server}: {connection.refusal}")
        return AsyncClient(connection, self._waiter)

    async def partition(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Drops all packets between two groups of servers, until `heal`.

        It adds to earlier faults. Clients still reach their servers.

        Args:
            one: The numbers of the servers on one side.
            other: The numbers of the servers on the other side.

        Raises:
            ValueError: If there is no such server.

        Example:
            ```python
            await cluster.partition([0], [1, 2])
            ```
        """
        self._between(list(one), list(other), "all packets are lost", cut=True)

    async def isolate(self, server: int) -> None:
        """Drops all packets between a server and the others, until `heal`.

        Its clients still reach it.

        Args:
            server: The number of the server.

        Raises:
            ValueError: If there is no such server.

        Example:
            ```python
            await cluster.isolate(0)
            ```
        """
        await self.partition([server], [other for other in range(self._count) if other != server])

    async def delay(self, one: Iterable[int], other: Iterable[int], seconds: float) -> None:
        """Delays all packets between two groups of servers, until `heal`.

        It replaces an earlier delay between them, and keeps other faults.

        Args:
            one: The numbers of the servers on one side.
            other: The numbers of the servers on the other side.
            seconds: The delay in each direction.

        Raises:
            ValueError: If there is no such server, or `seconds` is not from 0 to 86,400.

        Example:
            ```python
            await cluster.delay([0], [1, 2], 0.05)
            ```
        """
        self._between(
            list(one),
            list(other),
            f"packets take {seconds} s longer",
            delay=_number("seconds", seconds),
        )

    async def disturb(
        self, sender: int, recipient: int, *, cut: bool = False, loss: float = 0, delay: float = 0
    ) -> None:
        """Replaces the faults for the packets in one direction, until `heal`.

        Args:
            sender: The number of the server that sends the packets.
            recipient: The number of the server that receives them.
            cut: Whether to drop all packets.
            loss: The fraction of packets to drop, from 0 to 1.
            delay: The delay of each packet, in seconds.

        Raises:
            ValueError: If there is no such server, or `loss` or `delay` is out of range.

        Example:
            ```python
            await cluster.disturb(0, 1, loss=0.3, delay=0.05)
            ```
        """
        self._check(sender, recipient)
        self._relay.rules[sender, recipient] = Rule(
            cut, _number("loss", loss, most=1), _number("delay", delay)
        )
        self._trace.add("*", f"from s{sender} to s{recipient}: {cut=}, {loss=}, {delay=}")

    async def heal(self) -> None:
        """Removes all network faults. To wait for the links, call `converged`.

        Example:
            ```python
            await cluster.heal()
            ```
        """
        self._check()
        self._trace.add("*", "the network is healed")
        self._relay.rules.clear()

    async def freeze(self, server: int) -> None:
        """Stalls a server with SIGSTOP, until `thaw`.

        Args:
            server: The number of the server.

        Raises:
            ValueError: If no such server runs.

        Example:
            ```python
            await cluster.freeze(1)
            ```
        """
        frozen = self._server(server)
        self._trace.add(frozen.id, "is frozen")
        frozen.is_frozen = True
        frozen.program.signal_all(signal.SIGSTOP)

    async def thaw(self, server: int) -> None:
        """Resumes a frozen server.

        Args:
            server: The number of the server.

        Raises:
            ValueError: If no such server runs.

        Example:
            ```python
            await cluster.thaw(1)
            ```
        """
        thawed = self._server(server)
        self._trace.add(thawed.id, "is thawed")
        thawed.is_frozen = False
        thawed.program.signal_all(signal.SIGCONT)

    async def kill(self, server: int) -> None:
        """Crashes a server with SIGKILL, and waits until its clients have noticed.

        Args:
            server: The number of the server.

        Raises:
            ClusterError: If it does not end in time.
            ValueError: If no such server runs.

        Example:
            ```python
            await cluster.kill(1)
            ```
        """
        killed = self._take(server, "is killed")
        killed.kill()
        await self._wait_for_end(killed, "SIGKILL")

    async def power_off(self, host: str) -> None:
        """Ends all servers of a host at once, and waits until their clients have noticed.

        As in a power failure, the other servers get no goodbye, and find no closed port. Clients
        are disconnected, as by `kill`. A `restart` or an `add` on that host powers it on again.

        Args:
            host: The name of the host.

        Raises:
            ClusterError: If a server does not end in time.
            ValueError: If there is no such host, or the cluster was started without `hosts`.

        Example:
            ```python
            await cluster.power_off("a")
            ```
        """
        failed = self._require_hosts().find(host)
        self._trace.add("*", f"the host {host} is powered off")
        self._relay.power_off(failed.ip)
        leaving = [it for it in self._ended if it.host is failed and it.program.exit_code is None]
        numbers = [number for number, it in self._running.items() if it.host is failed]
        servers = leaving + [self._take(number, "loses power") for number in numbers]
        for server in servers:
            server.kill()
        for server in servers:
            await self._wait_for_end(server, "SIGKILL")

    async def shut_down(self, server: int) -> None:
        """Sends SIGTERM to a server, as in a rolling update, and waits until it has ended.

        Args:
            server: The number of the server.

        Raises:
            ClusterError: If it does not end in time. It is then killed.
            ValueError: If no such server runs.

        Example:
            ```python
            await cluster.shut_down(1)
            ```
        """
        leaving = self._take(server, "shuts down")
        leaving.program.terminate()
        leaving.program.signal_all(signal.SIGCONT)
        try:
            await self._wait_for_end(leaving, "SIGTERM")
        finally:
            leaving.kill()

    async def restart(self, server: int) -> None:
        """Starts a server again under its id, at another address, and waits until it is ready.

        If the server is still running, it is killed first. If its host is off, it is powered on.
        The host's other servers stay down.

        While any server is cut off or frozen, this waits only for the start, because the restarted
        server may not become ready.

        Args:
            server: The number of the server.

        Raises:
            ClusterError: If it ends, or does not become ready in time.
            ValueError: If there is no such server.

        Example:
            ```python
            await cluster.restart(1)
            ```
        """
        self._check(server)
        if server in self._running:
            await self.kill(server)
        await self._start_one(server)

    async def add(self, host: str) -> int:
        """Starts a further server on a host, and waits for it as `restart` does.

        Earlier network faults do not apply to it.

        Args:
            host: The name of the host, which may be new or powered off.

        Returns:
            The number of the server.

        Raises:
            ClusterError: If it ends, or does not become ready in time, or the system lacks a
                loopback address for the host.
            ValueError: If the name is invalid, or the cluster was started without `hosts`.

        Example:
            ```python
            server = await cluster.add("d")
            ```
        """
        self._require_hosts().place(host)
        server = self._count
        self._count += 1
        await self._start_one(server)
        return server

    async def converged(self) -> None:
        """Waits until the servers are ready, linked, and list exactly each other as live.

        Only running servers that are not frozen count.

        Raises:
            ClusterError: After the cluster's `timeout`.

        Example:
            ```python
            await cluster.heal()
            await cluster.converged()
            ```
        """
        since = time.monotonic()
        await self._until_no(lambda: self._why_not_converged(since), self._waiter.timeout)

    async def eventually(self, condition: Callable[[], object], what: str | None = None) -> None:
        """Waits until a condition holds.

        Args:
            condition: A function that is called repeatedly, until it returns a true value. With an
                `AsyncCluster`, it may return an awaitable.
            what: Describes the condition in the error. The default is its file and line.

        Raises:
            ClusterError: After the cluster's `timeout`.
            TypeError: If `condition` is not callable, or `what` is not a string.

        Example:
            ```python
            await cluster.eventually(lambda: bob.count("said") == 1, "Bob has the message")
            ```
        """
        if not callable(condition) or not isinstance(what, str | None):
            raise TypeError(
                "expected a function, and perhaps a text: `timeout` is an argument of `start`"
            )
        code = getattr(condition, "__code__", None)
        place = (
            f"the condition at {os.path.basename(code.co_filename)}:{code.co_firstlineno}"
            if code
            else repr(condition)
        )
        await self._waiter.until(condition, lambda: f"this did not become true: {what or place}")

    async def sleep(self, seconds: float) -> None:
        """Sleeps, but raises early if a server fails.

        Args:
            seconds: How long to wait. The cluster's `timeout` does not apply.

        Raises:
            ClusterError: If a server fails meanwhile.
            ValueError: If `seconds` is not from 0 to 86,400.

        Example:
            ```python
            await cluster.sleep(0.5)
            ```
        """
        end = time.monotonic() + _number("seconds", seconds)
        await self._waiter.until(lambda: time.monotonic() >= end, str, math.inf)

    def trace(self) -> str:
        """Describes what has happened so far. The report of a failed test includes it.

        Returns:
            The events of the network, servers and clients, and the end of each server's output.

        Example:
            ```python
            print(cluster.trace())
            ```
        """
        servers = sorted(
            [*self._ended, *self._running.values()], key=lambda server: (len(server.id), server.id)
        )
        outputs = [
            f"The output of {it.id} at {it.url}:\n{output}"
            for it in servers
            if (output := str(it.program.output))
        ]
        return "\n\n".join([str(self._trace), *outputs])

    async def close(self) -> None:
        """Kills the servers, and closes the clients. A second call has no effect.

        If a server must run its shutdown code, as for coverage data, call `shut_down` first.

        Example:
            ```python
            await cluster.close()
            ```
        """
        self._close()

    async def __aenter__(self) -> "AsyncCluster":
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._close()
        if error is None or isinstance(error, ClusterError):
            return
        if sys.version_info >= (3, 11):
            error.add_note(f"\n{self.trace()}")
        else:
            print(self.trace(), file=sys.stderr)

    async def _start(self) -> None:
        try:
            since = time.monotonic()
            for server in range(self._count):
                self._spawn(server)
            await self._until_no(
                lambda: self._why_not_converged(since, f". Note that {OWN_SETTINGS}"),
                self._process_timeout,
            )
        except BaseException:
            self._close()
            raise

    async def _start_one(self, server: int) -> None:
        started = self._spawn(server)
        is_split = any(rule.cut or rule.loss == 1 for rule in self._relay.rules.values())
        is_hindered = is_split or any(other.is_frozen for other in self._running.values())
        await self._until_no(
            lambda: None if is_hindered and started.report else started.why_not_ready(),
            self._process_timeout,
        )

    def _close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        open_clusters.remove(self)
        for connection in self._connections:
            connection.close()
        servers = [*self._running.values(), *self._ended]
        for server in servers:
            server.kill()
        for server in servers:
            server.program.join()
        for connection in self._connections:
            connection.release_sockets()
        self._relay.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _spawn(self, number: int) -> Server:
        # Servers that share a temporary folder would find each other through it, and also those of
        # other tests.
        folder = os.path.join(self._folder, str(number))
        os.makedirs(folder, exist_ok=True)
        seeds = [server.address for server in self._running.values()]
        env = {"ROOMCAST_SECRET": self._secret, "TMPDIR": folder}
        host = self._hosts.by_server[number] if self._hosts else None
        server = self._running[number] = Server(
            number, host, self._launch, self._path, self._relay, self._trace, seeds, env
        )
        return server

    def _take(self, number: int, what: str) -> Server:
        server = self._server(number)
        del self._running[number]
        server.is_ending = True
        self._ended = (
            [old for old in self._ended[:-MAX_ENDED] if old.program.exit_code is None]
            + self._ended[-MAX_ENDED:]
            + [server]
        )
        self._trace.add(server.id, what)
        return server

    async def _wait_for_end(self, server: Server, cause: str) -> None:
        program = server.program
        await self._waiter.until(
            lambda: program.exit_code is not None,
            lambda: f"{server.id} did not end after {cause}",
            self._process_timeout,
        )
        self._trace.add(server.id, f"has ended with the exit code {program.exit_code}")
        # From here on, `socket.connected` means that a client has reconnected.
        await self._waiter.until(
            lambda: (
                not any(it.socket.connected and it.server is server for it in self._connections)
            ),
            lambda: f"the clients of {server.id} are still connected",
            self._process_timeout,
        )

    def _successor(self, server: Server) -> Server:
        """The server to which a client of this one connects."""
        if not server.is_ending:
            return server
        number = int(server.id[1:])
        candidates = (
            self._running.get((number + step) % self._count) for step in range(self._count)
        )
        return next(
            (it for it in candidates if it and not it.is_frozen and not it.why_not_ready()), server
        )

    def _between(self, one: list[int], other: list[int], what: str, **faults: Any) -> None:
        self._check(*one, *other)
        self._trace.add("*", f"between {one} and {other}: {what}")
        rules = self._relay.rules
        for path in [*itertools.product(one, other), *itertools.product(other, one)]:
            if path[0] != path[1]:
                rules[path] = dataclasses.replace(rules.get(path, Rule()), **faults)

    async def _until_no(self, obstacle: Callable[[], str | None], timeout: float) -> None:
        last: str | None = None

        def is_gone() -> bool:
            nonlocal last
            last = obstacle()
            return last is None

        await self._waiter.until(is_gone, lambda: str(last), timeout)

    def _why_not_converged(self, since: float, advice: str = "") -> str | None:
        servers = [server for server in self._running.values() if not server.is_frozen]
        # The addresses tell a restarted server from its previous incarnation.
        expected = {server.id: server.address for server in servers}
        for server in servers:
            if reason := server.why_not_ready():
                return reason
        for server in servers:
            report = server.report
            if report is None or report.asked_at < since:
                return f"{server.id} does not respond on its status port"
            live = {
                member: report.addresses[member]
                for member, state in report.states.items()
                if state == "live"
            }
            if live != expected or not report.linked >= expected.keys() - {server.id}:
                view = (
                    f"{server.id} lists {sorted(live)} as live, and is linked to "
                    f"{sorted(report.linked)}"
                )
                return f"the servers have not converged: {view}{advice}"
        return None

    def _find_problem(self) -> str | None:
        if self._is_closed:
            return "the cluster is closed"
        return next(filter(None, (server.problem() for server in self._running.values())), None)

    def _server(self, number: int) -> Server:
        self._check(number)
        if number not in self._running:
            raise ValueError(f"s{number} does not run: restart it first")
        return self._running[number]

    def _require_hosts(self) -> Hosts:
        self._check()
        if self._hosts is None:
            raise ValueError(
                'the cluster has no hosts: start it with an argument like hosts=["a", "a", "b"]'
            )
        return self._hosts

    def _check(self, *numbers: int) -> None:
        if self._is_closed:
            raise self._waiter.error("the cluster is closed")
        for number in numbers:
            if type(number) is not int or not 0 <= number < self._count:
                raise ValueError(
                    f"there is no server {number!r}: expected a number from 0 to {self._count - 1}"
                )


def _number(name: str, value: object, most: float = 86_400) -> float:
    if isinstance(value, int | float) and 0 <= value <= most:
        return value
    raise ValueError(f"invalid argument {name}: expected a number from 0 to {most}, not {value!r}")
