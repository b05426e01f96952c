"""Replay and presence lists for the clients of python-socketio. `roomcast.client` is the API.

`state`, `handshake` and `cursor` are the client protocol, without I/O. `receiver` connects them to
a client: it reads packets through `transport` and `decoder`, and runs handlers through `backlog`.
"""
