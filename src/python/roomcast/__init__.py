"""Client managers for python-socketio and Flask-SocketIO that need neither Redis nor sticky
sessions.
"""

from typing import TYPE_CHECKING

from . import client
from ._errors import Error, IncompleteError, LostError, StartError
from ._events import ClusterEvent, Member
from ._native import VERSION
from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList
from ._replay import Verdict
from .client import IncompleteReason, keep_up, list_presence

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
    "PresenceChange",
    "PresenceCount",
    "PresenceList",
    "StartError",
    "Verdict",
    "client",
    "keep_up",
    "list_presence",
]
__version__ = VERSION
