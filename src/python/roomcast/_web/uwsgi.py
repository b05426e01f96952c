"""uWSGI. It binds its sockets, loads the application in its master, and forks from C."""

import signal

from .base import Found, Scene, WebServer, loaded


class Uwsgi(WebServer):
    def find(self, scene: Scene) -> Found | None:
        if loaded("uwsgi", "worker_id") is None:
            return None
        sockets = loaded("uwsgi", "sockets")
        return Found(None if sockets is None else list(sockets), _is_worker())

    def signals_to_hold(self) -> list[int] | None:
        # The master ends its workers with SIGINT, and reloads them with SIGHUP.
        return [signal.SIGINT, signal.SIGHUP, signal.SIGTERM] if _is_worker() else None

    def skips_exit_handlers(self) -> bool:
        # It does while a request is running.
        return _is_worker()


def _is_worker() -> bool:
    """The master, mules and the spooler have the id 0."""
    worker_id = loaded("uwsgi", "worker_id")
    return bool(worker_id and worker_id())
