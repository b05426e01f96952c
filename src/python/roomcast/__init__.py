"""Client managers for python-socketio and Flask-SocketIO that need neither Redis nor sticky sessions."""

from . import client
from ._errors import Error, IncompleteError, LostError, StartError
from ._events import ClusterEvent, Member
from ._managers import AsyncManager, Manager
from ._native import VERSION
from ._presence import ClientInfo, PresenceChange, PresenceCount, PresenceList
from ._replay import Verdict

__all__ = [
    "AsyncManager",
    "ClientInfo",
    "ClusterEvent",
    "Error",
    "IncompleteError",
    "LostError",
    "Manager",
    "Member",
    "PresenceChange",
    "PresenceCount",
    "PresenceList",
    "StartError",
    "Verdict",
    "client",
]
__version__ = VERSION
