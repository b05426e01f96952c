"""A program for 0.8.0 with the option and the method that it added, for `mypy --strict`. It is never run, and never edited."""

import roomcast


def managers(pool: str | None) -> list[roomcast.Manager | roomcast.AsyncManager]:
    return [
        roomcast.Manager(rebalance=pool),
        roomcast.Manager(rebalance=False),
        roomcast.AsyncManager(rebalance=pool),
        roomcast.AsyncManager(rebalance=False),
    ]


def exempt(manager: roomcast.Manager | roomcast.AsyncManager, sid: str, is_exempt: bool, namespace: str | None) -> None:
    manager.exempt_from_rebalancing(sid)
    manager.exempt_from_rebalancing(sid, is_exempt, namespace)
    manager.exempt_from_rebalancing(sid=sid, is_exempt=is_exempt, namespace=namespace)
