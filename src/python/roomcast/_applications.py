"""Names the application of each manager, so that its workers find each other and nobody else.

A key is a web server's address with the manager's ordinal: its place among the managers of the
process. That is the same in all workers only for managers that are created during the startup.
A later one is named after the module whose import creates it, and stays alone otherwise.
"""

import collections
import dataclasses
import inspect
import itertools
import multiprocessing
import secrets
import weakref
from types import FrameType

from ._errors import warn_once
from ._lifecycle import Addresses
from ._web.base import is_call, stack
from ._web.generic import is_request

APART = (
    "a manager was created while the web server was running, so roomcast cannot tell which "
    "managers of other workers belong to it, and its emits stay in this worker: give it a "
    "`cluster` name, or create it during the startup"
)
LIBRARIES = ("roomcast", "socketio", "flask_socketio")


@dataclasses.dataclass(eq=False)
class Application:
    #: The first one is that of the application's first manager.
    names: list[str]
    #: The file that has created the manager.
    source: str
    #: Whether it has a name that no other worker has.
    is_apart: bool = False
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
        if self.is_apart and addresses:
            warn_once(APART)
        return [f"python {name} {place}" for name in self.names for place in places]


_count = 0
_newest: Application | None = None
_by_module: collections.Counter[str] = collections.Counter()
# By manager, and by Flask-SocketIO's object.
_by_owner: "weakref.WeakKeyDictionary[object, Application]" = weakref.WeakKeyDictionary()


def register(manager: object, source: str, is_late: bool) -> tuple[Application, bool]:
    """Returns the application of a manager that gets a Socket.IO server, and whether it is new.

    A factory that runs again gives Flask-SocketIO's object a new manager, for the same application.
    A common line of code proves nothing, because it may create the managers of several tenants.
    """
    global _count, _newest
    owners = [manager, *filter(None, [_flask_extension()])]
    application = next((_by_owner[owner] for owner in owners if owner in _by_owner), None)
    is_new = application is None
    if application is None:
        name = _name_of_import() if is_late else str(_count)
        application = Application([name or secrets.token_hex(8)], source, is_apart=name is None)
    elif not is_late:
        # Workers of 0.4.0 know only the manager's own ordinal.
        application.names[1:] = [str(_count)]
    _count += 1
    _by_owner.update(dict.fromkeys(owners, application))
    if not is_late or _newest is None:
        _newest = application
    return application, is_new


def newest() -> Application | None:
    """The application to which a manager without a Socket.IO server emits."""
    return _newest


def _name_of_import() -> str | None:
    """Names a late manager that an import creates, as frameworks do at their first request.

    A function proves nothing, even without arguments: a dispatcher may call it for each tenant.
    """
    callers = itertools.takewhile(
        lambda frame: not is_request(frame), stack(inspect.currentframe())
    )
    own = [frame for frame in callers if _module(frame).partition(".")[0] not in LIBRARIES]
    module = next((_module(frame) for frame in own if frame.f_code.co_name == "<module>"), None)
    # The main script is below everything that runs on its thread.
    if module and (module != "__main__" or own[0].f_code.co_name == "<module>"):
        _by_module[module] += 1
        return f"{module} {_by_module[module]}"
    return None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _flask_extension() -> object | None:
    """The object of Flask-SocketIO that is creating a server. It does not pass itself on."""
    frames = stack(inspect.currentframe())
    frame = next((it for it in frames if is_call(it, "flask_socketio", "init_app")), None)
    return frame.f_locals.get("self") if frame else None
