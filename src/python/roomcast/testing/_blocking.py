"""The cluster and its clients for synchronous tests."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any

from ._client import AsyncClient
from ._cluster import AsyncCluster
from ._launch import Launch
from ._waiting import block_on

__tracebackhide__ = True


class Client:
    """A Socket.IO client from `Cluster.client`.

    It buffers events until the test takes them. If its server ends, it reconnects to the next
    running one. It acknowledges each event without data, unless `socket` has a handler for it.
    Clients are numbered from 0 in the order of their creation, and their errors also name their
    current server.

    Example:
        ```python
        ann = cluster.client(0)
        bob = cluster.client(1)
        ann.emit("say", "hello")
        assert bob.next("said") == "hello"
        ```
    """

    def __init__(self, inner: AsyncClient) -> None:
        self._inner = inner

    @property
    def socket(self) -> Any:
        """The underlying `socketio.Client`, which runs in threads.

        An event that has a handler there does not reach `next`.
        """
        return self._inner.socket

    def emit(self, event: str, data: Any = None) -> None:
        """Emits an event, as soon as the client is connected.

        Args:
            event: The name of the event.
            data: The event's argument. A tuple is sent as several arguments, and `None` as none.

        Raises:
            ClusterError: If the client is not connected within the cluster's `timeout`.

        Example:
            ```python
            ann.emit("say", "hello")
            ```
        """
        block_on(self._inner.emit(event, data))

    def emit_with_ack(self, event: str, data: Any = None) -> Any:
        """Emits an event, and waits for its acknowledgement.

        Args:
            event: The name of the event.
            data: The event's argument. A tuple is sent as several arguments, and `None` as none.

        Returns:
            The acknowledgement's argument, a tuple if it has several, or `None` if it has none.

        Raises:
            ClusterError: If the connection or the acknowledgement takes longer than the cluster's
                `timeout`.

        Example:
            ```python
            assert ann.emit_with_ack("say", "hello") == "ok"
            ```
        """
        return block_on(self._inner.emit_with_ack(event, data))

    def next(self, event: str) -> Any:
        """Takes the oldest buffered event with this name, or waits for one.

        Args:
            event: The name of the event.

        Returns:
            The event's argument, a tuple if it has several, or `None` if it has none.

        Raises:
            ClusterError: After the cluster's `timeout`, or if more than 100,000 events were
                buffered.

        Example:
            ```python
            assert bob.next("said") == "hello"
            ```
        """
        return block_on(self._inner.next(event))

    def count(self, event: str) -> int:
        """Counts the buffered events with this name, without waiting.

        Args:
            event: The name of the event.

        Returns:
            The number of received events that `next` has not taken.

        Raises:
            ClusterError: If more than 100,000 events were buffered.

        Example:
            ```python
            assert ann.count("error") == 0
            ```
        """
        return self._inner.count(event)


class Cluster:
    """The servers of a synchronous test, each in its own process.

    Create it with `start`. The servers are numbered from 0, and have the ids `s0`, `s1` and so on.
    Times are in seconds. If a server exits by itself, the next wait raises `ClusterError`. So does
    the use of a closed cluster, except for `trace` and `close`.

    Example:
        ```python
        with Cluster.start(2, "app:app") as cluster:
            ann = cluster.client(0)
            bob = cluster.client(1)
            ann.emit("say", "hello")
            assert bob.next("said") == "hello"
        ```
    """

    def __init__(self, inner: AsyncCluster) -> None:
        self._inner = inner

    @classmethod
    def start(
        cls,
        count: int,
        server: str | Sequence[str],
        *,
        cwd: str | os.PathLike[str] | None = None,
        env: Mapping[str, str] | None = None,
        socketio_path: str = "socket.io",
        timeout: float = 10,
        hosts: Sequence[str] | None = None,
    ) -> "Cluster":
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
            with Cluster.start(2, "uvicorn app:app --port $PORT") as cluster:
                print(cluster.url(0))
            ```
        """
        inner = AsyncCluster(
            count, Launch(server, cwd, env or {}), socketio_path, timeout, hosts, is_blocking=True
        )
        block_on(inner._start())
        return cls(inner)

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
        return self._inner.url(server)

    def client(
        self,
        server: int,
        *,
        namespace: str = "/",
        prepare: Callable[[Any], object] | None = None,
        **options: Any,
    ) -> Client:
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
            ann = cluster.client(0, auth={"user": "Ann"}, prepare=roomcast.keep_up)
            ```
        """
        return Client(
            block_on(self._inner.client(server, namespace=namespace, prepare=prepare, **options))
        )

    def partition(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Drops all packets between two groups of servers, until `heal`.

        It adds to earlier faults. Clients still reach their servers.

        Args:
            one: The numbers of the servers on one side.
            other: The numbers of the servers on the other side.

        Raises:
            ValueError: If there is no such server.

        Example:
            ```python
            cluster.partition([0], [1, 2])
            ```
        """
        block_on(self._inner.partition(one, other))

    def isolate(self, server: int) -> None:
        """Drops all packets between a server and the others, until `heal`.

        Its clients still reach it.

        Args:
            server: The number of the server.

        Raises:
            ValueError: If there is no such server.

        Example:
            ```python
            cluster.isolate(0)
            ```
        """
        block_on(self._inner.isolate(server))

    def delay(self, one: Iterable[int], other: Iterable[int], seconds: float) -> None:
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
            cluster.delay([0], [1, 2], 0.05)
            ```
        """
        block_on(self._inner.delay(one, other, seconds))

    def disturb(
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
            cluster.disturb(0, 1, loss=0.3, delay=0.05)
            ```
        """
        block_on(self._inner.disturb(sender, recipient, cut=cut, loss=loss, delay=delay))

    def heal(self) -> None:
        """Removes all network faults. To wait for the links, call `converged`.

        Example:
            ```python
            cluster.heal()
            ```
        """
        block_on(self._inner.heal())

    def freeze(self, server: int) -> None:
        """Stalls a server with SIGSTOP, until `thaw`.

        Args:
            server: The number of the server.

        Raises:
            ValueError: If no such server runs.

        Example:
            ```python
            cluster.freeze(1)
            ```
        """
        block_on(self._inner.freeze(server))

    def thaw(self, server: int) -> None:
        """Resumes a frozen server.

        Args:
            server: The number of the server.

        Raises:
            ValueError: If no such server runs.

        Example:
            ```python
            cluster.thaw(1)
            ```
        """
        block_on(self._inner.thaw(server))

    def kill(self, server: int) -> None:
        """Crashes a server with SIGKILL, and waits until its clients have noticed.

        Args:
            server: The number of the server.

        Raises:
            ClusterError: If it does not end in time.
            ValueError: If no such server runs.

        Example:
            ```python
            cluster.kill(1)
            ```
        """
        block_on(self._inner.kill(server))

    def power_off(self, host: str) -> None:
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
            cluster.power_off("a")
            ```
        """
        block_on(self._inner.power_off(host))

    def shut_down(self, server: int) -> None:
        """Sends SIGTERM to a server, as in a rolling update, and waits until it has ended.

        Args:
            server: The number of the server.

        Raises:
            ClusterError: If it does not end in time. It is then killed.
            ValueError: If no such server runs.

        Example:
            ```python
            cluster.shut_down(1)
            ```
        """
        block_on(self._inner.shut_down(server))

    def restart(self, server: int) -> None:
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
            cluster.restart(1)
            ```
        """
        block_on(self._inner.restart(server))

    def add(self, host: str) -> int:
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
            server = cluster.add("d")
            ```
        """
        return block_on(self._inner.add(host))

    def converged(self) -> None:
        """Waits until the servers are ready, linked, and list exactly each other as live.

        Only running servers that are not frozen count.

        Raises:
            ClusterError: After the cluster's `timeout`.

        Example:
            ```python
            cluster.heal()
            cluster.converged()
            ```
        """
        block_on(self._inner.converged())

    def eventually(self, condition: Callable[[], object], what: str | None = None) -> None:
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
            cluster.eventually(lambda: bob.count("said") == 1, "Bob has the message")
            ```
        """
        block_on(self._inner.eventually(condition, what))

    def sleep(self, seconds: float) -> None:
        """Sleeps, but raises early if a server fails.

        Args:
            seconds: How long to wait. The cluster's `timeout` does not apply.

        Raises:
            ClusterError: If a server fails meanwhile.
            ValueError: If `seconds` is not from 0 to 86,400.

        Example:
            ```python
            cluster.sleep(0.5)
            ```
        """
        block_on(self._inner.sleep(seconds))

    def trace(self) -> str:
        """Describes what has happened so far. The report of a failed test includes it.

        Returns:
            The events of the network, servers and clients, and the end of each server's output.

        Example:
            ```python
            print(cluster.trace())
            ```
        """
        return self._inner.trace()

    def close(self) -> None:
        """Kills the servers, and closes the clients. A second call has no effect.

        If a server must run its shutdown code, as for coverage data, call `shut_down` first.

        Example:
            ```python
            cluster.close()
            ```
        """
        block_on(self._inner.close())

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        block_on(self._inner.__aexit__(kind, error, traceback))
