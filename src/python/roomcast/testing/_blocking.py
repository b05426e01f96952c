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
    """A client from `Cluster.client`. If its server ends, it reconnects to the next running one."""

    def __init__(self, inner: AsyncClient) -> None:
        self._inner = inner

    @property
    def socket(self) -> Any:
        """The `socketio.Client`. An event that has a handler there does not reach `next`."""
        return self._inner.socket

    def emit(self, event: str, data: Any = None) -> None:
        """Emits an event once the client is connected. A tuple is several arguments."""
        block_on(self._inner.emit(event, data))

    def emit_with_ack(self, event: str, data: Any = None) -> Any:
        """Emits an event, and returns its acknowledgement."""
        return block_on(self._inner.emit_with_ack(event, data))

    def next(self, event: str) -> Any:
        """Takes the oldest event of this name, or waits for one.

        Returns its argument, or a tuple if it has several.
        """
        return block_on(self._inner.next(event))

    def count(self, event: str) -> int:
        """The number of received events of this name that `next` has not taken."""
        return self._inner.count(event)


class Cluster:
    """The servers of a test, numbered from 0, with the ids `s0`, `s1` and so on.

    Create it with `start`. Times are in seconds.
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
    ) -> "Cluster":
        """Starts the servers, and waits until they are linked.

        Use the result in `with`, or call `close`.

        :param server: The import string of an ASGI or WSGI application, like `"app:app"`, or a
            command that starts one worker on `$PORT`.
        :param cwd: The servers' working directory.
        :param env: Further environment variables for the servers.
        :param socketio_path: The path at which they serve Socket.IO.
        :param timeout: How long a wait lasts before it raises `ClusterError`. A server gets at
            least 60 s to start or to end.
        """
        inner = AsyncCluster(
            count, Launch(server, cwd, env or {}), socketio_path, timeout, is_blocking=True
        )
        block_on(inner._start())
        return cls(inner)

    def url(self, server: int) -> str:
        """The URL of a running server for clients. It changes with a restart."""
        return self._inner.url(server)

    def client(
        self,
        server: int,
        *,
        namespace: str = "/",
        prepare: Callable[[Any], object] | None = None,
        **options: Any,
    ) -> Client:
        """Connects an official client to a server.

        :param prepare: Gets the `socketio.Client` before it connects.
        :param options: `auth`, `headers` and `transports`, which is `["websocket"]` by default, and
            the arguments of `socketio.Client`.
        """
        return Client(
            block_on(self._inner.client(server, namespace=namespace, prepare=prepare, **options))
        )

    def partition(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Drops all packets between the servers in `one` and those in `other`, until `heal`."""
        block_on(self._inner.partition(one, other))

    def isolate(self, server: int) -> None:
        """Drops all packets from and to a server, until `heal`. Its clients still reach it."""
        block_on(self._inner.isolate(server))

    def delay(self, one: Iterable[int], other: Iterable[int], seconds: float) -> None:
        """Delays all packets between the servers in `one` and those in `other`, in each direction,
        until `heal`.
        """
        block_on(self._inner.delay(one, other, seconds))

    def disturb(
        self, sender: int, recipient: int, *, cut: bool = False, loss: float = 0, delay: float = 0
    ) -> None:
        """Replaces the faults for the packets in one direction, until `heal`.

        `loss` is a fraction from 0 to 1.
        """
        block_on(self._inner.disturb(sender, recipient, cut=cut, loss=loss, delay=delay))

    def heal(self) -> None:
        """Removes all network faults."""
        block_on(self._inner.heal())

    def freeze(self, server: int) -> None:
        """Stalls a server with SIGSTOP, until `thaw`."""
        block_on(self._inner.freeze(server))

    def thaw(self, server: int) -> None:
        """Resumes a frozen server."""
        block_on(self._inner.thaw(server))

    def kill(self, server: int) -> None:
        """Ends a server with SIGKILL."""
        block_on(self._inner.kill(server))

    def shut_down(self, server: int) -> None:
        """Sends SIGTERM to a server, as in a rolling update, and waits until it has ended."""
        block_on(self._inner.shut_down(server))

    def restart(self, server: int) -> None:
        """Starts a server again under its id, and waits until it is ready.

        One that still runs is killed first.

        While a server is cut off or frozen, this waits only for the start, because the new one may
        not become ready.
        """
        block_on(self._inner.restart(server))

    def converged(self) -> None:
        """Waits until all servers that run and are not frozen are ready, linked, and list exactly
        each other as live.
        """
        block_on(self._inner.converged())

    def eventually(self, condition: Callable[[], object], what: str | None = None) -> None:
        """Waits until a function returns a true value. `what` describes it in the error."""
        block_on(self._inner.eventually(condition, what))

    def sleep(self, seconds: float) -> None:
        """Lets time pass. It fails early if a server does."""
        block_on(self._inner.sleep(seconds))

    def trace(self) -> str:
        """The events of the network, the servers and the clients so far, and the end of each
        server's output.
        """
        return self._inner.trace()

    def close(self) -> None:
        """Kills the servers, and ends the clients."""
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
