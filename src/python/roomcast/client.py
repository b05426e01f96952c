"""The browser client: `keepUp` for replay, and `listPresence` for presence lists.

`socketio.ASGIApp`, `socketio.WSGIApp` and Flask-SocketIO serve it as
`/socket.io/roomcast/client.mjs` and `/socket.io/roomcast/client.global.js`. With other frameworks,
send one of these constants from a route.
"""

from typing import Final

from . import _native

__all__ = ["CONTENT_TYPE", "MODULE", "SCRIPT"]

#: An ES module that exports `keepUp` and `listPresence`.
MODULE: Final[str] = _native.CLIENT_MODULE
#: A classic script that defines `roomcast.keepUp` and `roomcast.listPresence`.
SCRIPT: Final[str] = _native.CLIENT_SCRIPT
#: Browsers refuse a module without a JavaScript type.
CONTENT_TYPE: Final[str] = _native.CLIENT_CONTENT_TYPE
