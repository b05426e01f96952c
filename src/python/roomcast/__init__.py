"""Client managers for python-socketio and Flask-SocketIO that need neither Redis nor sticky sessions."""

from ._errors import Error, LostError, StartError
from ._managers import AsyncManager, Manager
from ._native import VERSION

__all__ = ["AsyncManager", "Error", "LostError", "Manager", "StartError"]
__version__ = VERSION
