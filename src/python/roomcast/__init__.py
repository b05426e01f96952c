"""Client managers for python-socketio and Flask-SocketIO, without Redis or sticky sessions.

- A server passes an `AsyncManager` or a `Manager` as its `client_manager`.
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
from ._events import ClusterEvent, Member
from ._messages import MemberState
from ._native import VERSION
from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList
from ._replay import Verdict, VerdictReason
from ._rooms import Rooms
from ._web import sanic_manager as _sanic_manager
from .client import IncompleteReason, keep_up, list_presence

_sanic_manager.hook_on_import()

if TYPE_CHECKING:
    from ._managers import AsyncManager, Manager
else:

    def __getattr__(name: str) -> object:
        # pytest imports this package for its plugin, before gevent can patch the HTTP libraries
        # that python-socketio loads.
        if name not in ("AsyncManager", "Manager"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import _managers

        return getattr(_managers, name)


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
]
__version__ = VERSION
"""The version of this package."""
