"""Names the application of each manager, so that its workers find each other and nobody else.

A key is a web server's address with the manager's ordinal: its place among the managers of the
process. That is the same in all workers only for managers that are created during the startup.
"""

import dataclasses
import inspect
import multiprocessing
import secrets
import weakref

from ._errors import warn_once
from ._lifecycle import Addresses

APART = (
    "a manager was created while the web server was running, so roomcast cannot tell which "
    "managers of other workers belong to it, and its emits stay in this worker: give it a "
    "`cluster` name, or create it during the startup"
)


@dataclasses.dataclass(eq=False)
class Application:
    #: The first one is that of the application's first manager.
    ordinals: list[int]
    #: The file that has created the manager.
    source: str
    #: If its ordinal means nothing to other workers: a name that none of them has.
    private_name: str | None = None
    #: The keys of its last server in this process, or in the parent of a fork.
    server_keys: list[str] = dataclasses.field(default_factory=list)

    def keys(self, addresses: Addresses, is_server: bool) -> list[str]:
        """A worker may have further ports of its own, so each address makes a key."""
        if not is_server and self.server_keys:
            return self.server_keys
        places = sorted(addresses)
        parent = multiprocessing.parent_process()
        if is_server and parent and not places:
            # Some workers bind their sockets after the application's startup.
            places = [f"{parent.pid} {self.source}"]
        if self.private_name and addresses:
            warn_once(APART)
        names = [self.private_name] if self.private_name else map(str, self.ordinals)
        return [f"python {name} {place}" for name in names for place in places]


_count = 0
_newest: Application | None = None
# By manager, and by Flask-SocketIO's object.
_by_owner: "weakref.WeakKeyDictionary[object, Application]" = weakref.WeakKeyDictionary()


def register(manager: object, source: str, is_late: bool) -> Application:
    """Returns the application of a manager that gets a Socket.IO server.

    A factory that runs again gives Flask-SocketIO's object a new manager, for the same application.
    A common line of code proves nothing, because it may create the managers of several tenants.
    """
    global _count, _newest
    owners = [manager, *filter(None, [_flask_extension()])]
    application = next((_by_owner[owner] for owner in owners if owner in _by_owner), None)
    if application is None:
        application = Application([_count], source, secrets.token_hex(8) if is_late else None)
    elif not is_late:
        # Workers of 0.4.0 know only the manager's own ordinal.
        application.ordinals[1:] = [_count]
    _count += 1
    _by_owner.update(dict.fromkeys(owners, application))
    if not application.private_name:
        _newest = application
    return application


def newest() -> Application | None:
    """The application to which a manager without a Socket.IO server emits."""
    return _newest


def is_first() -> bool:
    return _count == 0


def _flask_extension() -> object | None:
    """The object of Flask-SocketIO that is creating a server. It does not pass itself on."""
    frame = inspect.currentframe()
    while frame:
        if frame.f_globals.get("__name__") == "flask_socketio" and "self" in frame.f_locals:
            extension: object = frame.f_locals["self"]
            return extension
        frame = frame.f_back
    return None
