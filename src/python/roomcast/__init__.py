"""Client managers for python-socketio and Flask-SocketIO, without Redis or sticky sessions.

- A server passes an `AsyncManager` or a `Manager` as its `client_manager`.
- `sticky` sends all requests of a browser to one process, as NiceGUI and Chainlit need it.
- A job or a script emits through a manager with `write_only=True`.
- A Python client gets replay from `keep_up`, and presence lists from `list_presence`.
- A test partitions, kills and restarts servers with `roomcast.testing`.

Errors derive from `Error`, except that invalid arguments raise built-in exceptions. The logger is
called `roomcast`. Paths such as `docs/replay.md` name pages of the manual.

Example:
    ```python
    import roomcast
    import socketio

    sio = socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.AsyncManager())
    app = socketio.ASGIApp(sio)  # uvicorn app:app --workers 4
    ```
"""

from typing import TYPE_CHECKING

from . import client
from ._errors import Error, IncompleteError, LostError, StartError
from ._lifecycle import last_warnings as _last_warnings  # noqa: F401 (it adds a log filter)
from ._messages import MemberState
from ._native import VERSION
from ._patches import sanic_manager as _sanic_manager
from ._rooms import Rooms
from .client import IncompleteReason, keep_up, list_presence

_sanic_manager.hook_on_import()

if TYPE_CHECKING:
    from ._events import ClusterEvent, Member
    from ._managers import AsyncManager, Manager
    from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList
    from ._replay import Verdict, VerdictReason
    from ._sticky import sticky
else:

    def __getattr__(name: str) -> object:
        # pytest imports this package for its plugin, before gevent can patch the HTTP libraries
        # that python-socketio loads. Freezers such as PyInstaller follow only import statements.
        if name in ("AsyncManager", "Manager"):
            from . import _managers as module
        elif name in ("ClusterEvent", "Member"):
            from . import _events as module
        elif name in ("ClientInfo", "PresenceChange", "PresenceCount", "PresenceList"):
            from . import _presence as module
        elif name in ("Verdict", "VerdictReason"):
            from . import _replay as module
        elif name == "sticky":
            from . import _sticky as module
        else:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, getattr(module, name))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "AsyncManager",
    "ClientInfo",
    "ClusterEvent",
    "Error",
    "IncompleteError",
    "IncompleteReason",
    "LostError",
    "Manager",
    "Member",
    "MemberState",
    "PresenceChange",
    "PresenceCount",
    "PresenceList",
    "Rooms",
    "StartError",
    "Verdict",
    "VerdictReason",
    "client",
    "keep_up",
    "list_presence",
    "sticky",
]
__version__ = VERSION
"""The version of this package."""
