"""Decides whether a manager is a server or a job, and when its server moves or ends (pure).

Each input is a fact about the process. `Core` gathers the facts, and takes the returned step.

Invariant: a manager is a server only after evidence: a Socket.IO request, a web server's hook,
`start`, or an emit inside a running web server. A fork and a stop discard the evidence.
"""

import enum

Addresses = frozenset[str]
NOWHERE: Addresses = frozenset()


class Phase(enum.Enum):
    #: Emits go through an emitter.
    JOB = enum.auto()
    SERVING = enum.auto()
    #: The server sends its clients away, and still emits.
    LEAVING = enum.auto()
    #: The same, and the web server's sockets have closed.
    CLOSED = enum.auto()
    #: A job that refuses the requests of its former web server.
    STOPPED = enum.auto()


class Step(enum.Enum):
    NONE = enum.auto()
    #: Replace the server with one that has the new addresses or name in its keys.
    MOVE = enum.auto()
    #: Send the clients away.
    LEAVE = enum.auto()
    #: Stop the server, and start another one for a new web server.
    RESTART = enum.auto()
    #: Respond with status 503.
    REFUSE = enum.auto()


class Lifecycle:
    def __init__(self, ends_with_web_server: bool = True) -> None:
        self._ends_with_web_server = ends_with_web_server
        self.phase = Phase.JOB
        #: Whether an emit inside a web server counts as evidence.
        self.may_infer = True
        self._stopped_on = NOWHERE
        self._forget_server()

    @property
    def is_server(self) -> bool:
        return self.phase not in (Phase.JOB, Phase.STOPPED)

    @property
    def may_move(self) -> bool:
        return self.phase is Phase.SERVING and self._finds_by_address and not self._has_clients

    @property
    def lacks_address(self) -> bool:
        """Whether the server has started before the bind, and so may not have met its siblings."""
        return not self._addresses and self.may_move

    @property
    def has_listened(self) -> bool:
        return bool(self._watched)

    @property
    def awaits_signal(self) -> bool:
        return self._follows_web_server and self.has_listened and not self._has_signal

    def on_start(self) -> None:
        """The application or a web server's hook asks for a server."""
        if not self.is_server:
            self.phase = Phase.SERVING
            self.may_infer = False

    def on_emit(self, is_in_web_server: bool) -> None:
        if is_in_web_server and self.may_infer:
            self.on_start()

    def on_test_client(self) -> None:
        self.on_start()
        self._has_clients = True

    def on_request(self, arrived_on: Addresses) -> Step:
        """`arrived_on` has the listening addresses that may have accepted a Socket.IO request."""
        if self.phase is Phase.STOPPED and not arrived_on - self._stopped_on:
            return Step.REFUSE
        if self.phase is Phase.CLOSED:
            return Step.RESTART if arrived_on else Step.NONE
        self.on_start()
        self._has_clients = True
        self.has_requests = True
        self.entrances |= arrived_on
        return Step.NONE

    def on_launch(self, addresses: Addresses, finds_by_address: bool) -> None:
        """A server starts with these addresses in its keys. Seeds or a name make them optional."""
        self._addresses = addresses
        self._finds_by_address = finds_by_address

    def on_bind(self, addresses: Addresses, is_alone: bool) -> Step:
        """The web server has these addresses. A server that has met its siblings stays."""
        if not self.may_move or addresses <= self._addresses or (self._addresses and not is_alone):
            return Step.NONE
        self._addresses = addresses
        return Step.MOVE

    def on_rename(self) -> Step:
        """The application has another name, and so other siblings."""
        return Step.MOVE if self.may_move else Step.NONE

    def on_listeners(self, listening: Addresses) -> Step:
        """The web server listens on these addresses. Only those with requests count, if any has."""
        self._watched |= listening
        watched = self.entrances or self._watched
        if not self._follows_web_server or not watched or watched & listening:
            return Step.NONE
        self.phase = Phase.CLOSED
        return Step.LEAVE

    def on_web_server_end(self, remaining: Addresses, is_last: bool) -> Step:
        """One of the process's web servers ends. Other sockets listen on `remaining`."""
        stays = self.entrances & remaining if self.entrances else not is_last
        return (
            Step.LEAVE if self._ends_with_web_server and self.is_server and not stays else Step.NONE
        )

    def on_signal(self) -> Step:
        """The web server has been told to end."""
        if not self.awaits_signal:
            return Step.NONE
        self._has_signal = True
        self.on_leave()
        return Step.LEAVE

    def on_leave(self) -> None:
        if self.phase is Phase.SERVING:
            self.phase = Phase.LEAVING

    def on_stop(self, refused: Addresses = NOWHERE) -> None:
        """The server has stopped. Requests on `refused` do not start another one."""
        self.phase = Phase.STOPPED if refused else Phase.JOB
        self._stopped_on = refused
        self._forget_server()

    def on_attach(self, is_repeated: bool) -> None:
        """The manager has a new Socket.IO server, perhaps because a factory has run again."""
        self.may_infer &= not is_repeated
        if self.phase is Phase.STOPPED:
            self.phase = Phase.JOB

    def on_fork(self) -> None:
        self.on_stop()

    @property
    def _follows_web_server(self) -> bool:
        return self._ends_with_web_server and self.phase in (Phase.SERVING, Phase.LEAVING)

    def _forget_server(self) -> None:
        self.has_requests = False
        #: The addresses on which requests have arrived.
        self.entrances = NOWHERE
        self._addresses = NOWHERE
        self._watched = NOWHERE
        self._finds_by_address = False
        self._has_clients = False
        self._has_signal = False
