"""Daphne, which has one process for each socket."""

from .base import Found, Scene, WebServer


class Daphne(WebServer):
    def find(self, scene: Scene) -> Found | None:
        return Found() if scene.frame("daphne.server", "run") else None
