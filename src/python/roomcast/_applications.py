"""Names the application of each manager, so that its workers find each other and nobody else.

A key is a web server's address with the manager's ordinal: its place among the managers of the
process. That is the same in all workers only for managers that are created during the startup.
A later one is named after the module whose import creates it, or after the variables that hold it,
and stays alone otherwise. It never has its ordinal, which may be another tenant's elsewhere.

The emits of a late manager stay in its worker until the request that has created it ends, or is
passed on to an application. If no request has called the factory, they stay until the factory and
all running requests have ended. The manager's first Socket.IO request ends either wait.

A worker that starts before its web server has bound the port joins its siblings after the bind, but
cannot share their status port.
"""

import collections
import dataclasses
import inspect
import itertools
import json
import multiprocessing
import os
import secrets
import time
import weakref
from types import FrameType
from typing import Any

from . import _holders, _requests
from ._errors import logger, warn_once
from ._holders import Unnamed
from ._lifecycle import Addresses
from ._patches.frames import first_call
from ._patches.inspections import FLASK_INIT
from ._web.base import stack
from ._web.generic import is_request

APART = (
    "a manager was created while the web server was running, so roomcast cannot tell which "
    "managers of other workers belong to it, and its emits stay in this worker: give it a "
    "`cluster` name, or create it during the startup"
)
AMBIGUOUS = (
    "this process has several Socket.IO servers, and a `write_only` manager without a `cluster` "
    "name reaches only one of them: give it and its server's manager the same `cluster` name"
)
REMEDY = (
    "give the manager a `cluster` name. If they are unrelated, `find_workers=False` hides this "
    "warning"
)
LIBRARIES = ("roomcast", "socketio", "flask_socketio")
# How long a factory may run on after it has started its manager, until the warning.
FACTORY_SECONDS = 2


@dataclasses.dataclass(eq=False)
class Candidate:
    """A late application that may be a lazy factory's only one."""

    #: The package whose code has created it.
    package: str
    origin: _requests.Origin
    parts: list["weakref.ref[object]"] = dataclasses.field(default_factory=list)
    #: Its name while it stays alone.
    alias: str = dataclasses.field(default_factory=lambda: secrets.token_hex(8))
    created_at: float = dataclasses.field(default_factory=time.monotonic)
    searched_at: float = 0
    due_at: float = 0

    def search(self, is_final: bool) -> str | Unnamed:
        began = time.monotonic()
        parts = [part for ref in self.parts if (part := ref()) is not None]
        stacks = self.origin.stacks()
        found: str | Unnamed
        if is_final and not _requests.has_request(stacks):
            # Without WSGI or ASGI, a dispatcher cannot be seen.
            found = Unnamed.CONTAINED
        elif not is_final and self.origin.may_store_later(stacks):
            found = Unnamed.UNHELD
        else:
            roots = self.origin.dispatchers + _requests.dispatchers(stacks)
            found = _holders.name_of(parts, self.package, roots)
        now = self.searched_at = time.monotonic()
        # The pauses double, and searches take no more than a twentieth of the time.
        self.due_at = now + max(now - self.created_at, 20 * (now - began))
        return found


@dataclasses.dataclass(eq=False)
class Application:
    #: What its workers have in common: at startup, the ordinal of its first manager.
    name: str
    #: The file that has created the manager.
    source: str
    #: Whether it has a name that no other worker has.
    is_apart: bool = False
    #: The keys of its last server in this process, or in the parent of a fork.
    server_keys: list[str] = dataclasses.field(default_factory=list)
    #: `None` once its name is final.
    candidate: Candidate | None = None
    #: The file and the name of the module whose import has created it.
    module: tuple[str, str] = ("", "")
    #: Whether its workers find each other by their addresses, instead of a `cluster` name.
    is_unnamed: bool = False

    def review(self, is_final: bool = False) -> None:
        """Names a candidate after its holders. Its first Socket.IO request makes that final."""
        candidate = self.candidate
        if candidate is None or not (is_final or time.monotonic() >= candidate.due_at):
            return
        found = candidate.search(is_final)
        # A variable that has held another application is no name for this one.
        if (
            isinstance(found, str)
            and _by_holders.setdefault(found, candidate.alias) != candidate.alias
        ):
            found = Unnamed.CONTAINED
        self.is_apart = not isinstance(found, str)
        name = f"held by {found}" if isinstance(found, str) else candidate.alias
        if not self.is_apart and self.name != name:
            logger.info(
                "a manager that was created while the web server was running joins those that "
                "other workers hold in the same way (%s): if they belong to different tenants, "
                "give each a `cluster` name",
                found,
            )
        self.name = name
        if is_final or found is Unnamed.CONTAINED:
            self.candidate = None

    def warn_if_apart(self) -> None:
        candidate = self.candidate
        may_be_stored = candidate and candidate.searched_at < candidate.created_at + FACTORY_SECONDS
        if self.is_apart and not may_be_stored:
            warn_once(APART)

    def keys(self, addresses: Addresses, is_server: bool) -> list[str]:
        """A worker may have further ports of its own, so each address makes a key."""
        if not is_server and self.server_keys:
            return self.server_keys
        self.review()
        places = sorted(addresses)
        parent = multiprocessing.parent_process()
        if is_server and parent and not places:
            # Some workers bind their sockets after the application's startup.
            places = [f"{parent.pid} {self.source}"]
        if self.is_apart and addresses and not is_server:
            warn_once(APART)
        return [f"python {self.name} {place}" for place in places]

    def script(self, addresses: Addresses) -> dict[str, str] | None:
        """For the engine's warning about copies that are apart, such as those on two ports."""
        if self.is_apart or not addresses or not os.path.isfile(self.source):
            return None
        # An installed package may serve any application.
        project = os.getcwd() if "site-packages" in self.source else ""
        # With different temporary folders, the remedy would not join them.
        key = [os.path.realpath(self.source), project, self.name, os.environ.get("TMPDIR")]
        return {"key": json.dumps(key), "group": json.dumps(sorted(addresses)), "remedy": REMEDY}


_count = 0
_newest: Application | None = None
_by_module: collections.Counter[str] = collections.Counter()
# The number of unnamed applications, by their `module`.
_unnamed: collections.Counter[tuple[str, str]] = collections.Counter()
# The lines of code that have created a late manager.
_places: set[tuple[str, int]] = set()
# The alias of the first candidate with each name. There is at most one candidate for each place.
_by_holders: dict[str, str] = {}
# By manager, and by Flask-SocketIO's object.
_by_owner: "weakref.WeakKeyDictionary[object, Application]" = weakref.WeakKeyDictionary()


def register(
    manager: object, server: Any, source: str, is_late: bool, is_unnamed: bool
) -> tuple[Application, bool]:
    """Returns the application of a manager that gets a Socket.IO server, and whether it is new.

    A factory that runs again gives Flask-SocketIO's object a new manager, for the same application.
    A common line of code proves nothing, because it may create the managers of several tenants.
    """
    global _count, _newest
    extension, flask_app = _flask_objects()
    owners = [manager, *filter(None, [extension])]
    application = next((_by_owner[owner] for owner in owners if owner in _by_owner), None)
    is_new = application is None
    if application is None:
        name = _name_of_import() if is_late else str(_count)
        application = Application(name or secrets.token_hex(8), source, is_apart=name is None)
        if name is None:
            application.candidate = _candidate()
        application.module, application.is_unnamed = _importing_module(), is_unnamed
        _unnamed[application.module] += is_unnamed
    if application.candidate:
        parts = [*owners, server, server.eio, server.manager]
        # A Flask application that already serves may have several tenants.
        if not getattr(flask_app, "_got_first_request", True):
            parts.append(flask_app)
        application.candidate.parts = list(map(weakref.ref, parts))
    _count += 1
    _by_owner.update(dict.fromkeys(owners, application))
    if not is_late or _newest is None:
        _newest = application
    return application, is_new


def newest() -> Application | None:
    """The application to which a manager without a Socket.IO server emits."""
    return _newest


def warn_if_ambiguous() -> None:
    """Warns if an unnamed manager without a Socket.IO server misses an unnamed application."""
    if _newest is None:
        return
    file, name = _newest.module
    # A script that starts its web server with an import string runs twice, and one copy is unused.
    counts = [n for (f, m), n in _unnamed.copy().items() if f != file or m == name]
    if sum(counts) > _newest.is_unnamed:
        warn_once(AMBIGUOUS)


def _importing_module() -> tuple[str, str]:
    frames = stack(inspect.currentframe())
    frame = next((it for it in frames if it.f_code.co_name == "<module>"), None)
    return (os.path.realpath(frame.f_code.co_filename), _module(frame)) if frame else ("", "")


def _name_of_import() -> str | None:
    """Names a late manager that an import creates, as frameworks do at their first request.

    A function proves nothing, even without arguments: a dispatcher may call it for each tenant.
    """
    callers = itertools.takewhile(
        lambda frame: not is_request(frame), stack(inspect.currentframe())
    )
    own = [frame for frame in callers if _package(frame) not in LIBRARIES]
    module = next((_module(frame) for frame in own if frame.f_code.co_name == "<module>"), None)
    # The main script is below everything that runs on its thread.
    if module and (module != "__main__" or own[0].f_code.co_name == "<module>"):
        _by_module[module] += 1
        return f"{module} {_by_module[module]}"
    return None


def _candidate() -> Candidate | None:
    """`None` for the second manager from one place, which suggests tenants."""
    frames = list(stack(inspect.currentframe()))
    own = [frame for frame in frames if _package(frame) not in LIBRARIES]
    if not own or (place := (own[0].f_code.co_filename, own[0].f_lineno)) in _places:
        return None
    _places.add(place)
    return Candidate(_package(own[0]), _requests.Origin(own[0]))


def _package(frame: FrameType) -> str:
    return _module(frame).partition(".")[0]


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _flask_objects() -> tuple[object, object]:
    """The object of Flask-SocketIO that is creating a server, and its Flask application.

    It passes neither on.
    """
    call = first_call(FLASK_INIT, stack(inspect.currentframe()))
    return (call.get("self"), call.get("app")) if call else (None, None)
