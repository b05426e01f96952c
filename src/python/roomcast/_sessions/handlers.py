"""The application's connect, event and disconnect handlers that are running.

Handlers outlast their connections, so no web server waits for them. The tasks that a handler starts
do not count, because they may run for ever.
"""

import contextvars

# The handlers that the current task runs in, or descends from. Some of them may have ended.
_own: contextvars.ContextVar[tuple["Handler", ...]] = contextvars.ContextVar(
    "roomcast_handlers", default=()
)


class Handler:
    """A context manager for one call."""

    __slots__ = ("_running", "is_disconnect", "is_request")

    def __init__(self, running: set["Handler"], is_disconnect: bool) -> None:
        self._running = running
        self.is_disconnect = is_disconnect
        self.is_request = False

    def __enter__(self) -> None:
        # It is never reset, because the garbage collector ends a task in another context.
        _own.set((*filter(self._running.__contains__, _own.get()), self))
        self._running.add(self)

    def __exit__(self, *_: object) -> None:
        self._running.discard(self)


class RunningHandlers:
    def __init__(self) -> None:
        self._running: set[Handler] = set()

    def track(self, event: object) -> Handler:
        return Handler(self._running, event == "disconnect")

    def track_request(self) -> Handler:
        """For a request that another server has forwarded, of which no web server knows."""
        handler = self.track(None)
        handler.is_request = True
        return handler

    def excuse_caller(self) -> None:
        """A handler that stops its server would wait for itself."""
        self._running.difference_update(_own.get())

    def unfinished(self, closed_sessions: int) -> str:
        """Describes them for a warning. Empty if there are none.

        A closed session counts until its disconnect handlers have ended, also before they begin.
        """
        running = self._running.copy()
        disconnects = sum(it.is_disconnect for it in running)
        parts = []
        if clients := max(disconnects, closed_sessions):
            parts.append(f"the disconnect handlers of {clients} clients")
        if requests := sum(it.is_request for it in running):
            parts.append(f"{requests} forwarded requests")
        if others := len(running) - disconnects - requests:
            parts.append(f"{others} connect or event handlers")
        return " and ".join(parts)
