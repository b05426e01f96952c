"""The time limits of a shutdown, for processes that may have no engine."""

import os

from .. import _native

# The pause between two checks of a wait.
STEP_SECONDS = 0.02
# The longest time over which the engine spreads the batches of clients in a shutdown.
CLIENTS_SECONDS = _native.CLIENTS_SECONDS


def drain_seconds() -> float:
    return _native.read_drain_seconds(os.environ.get("ROOMCAST_DRAIN_TIMEOUT", ""))
