"""Payload sizes on both sides of the thresholds in `cluster-tests/vectors/sizes.json`."""

import json

from harness import REPOSITORY

_VECTORS = json.loads((REPOSITORY / "cluster-tests/vectors/sizes.json").read_text())
THRESHOLDS = _VECTORS["thresholds"]
# These are cheap enough for every seed and every client.
SMALL_THRESHOLDS = [threshold for threshold in THRESHOLDS if threshold["bytes"] <= 1 << 16]
# The largest message that a client may send.
UPLOAD_BYTES = next(threshold["bytes"] for threshold in THRESHOLDS if threshold.get("limitsUploads"))
# The bytes that the default serializer adds to the text of an event "sized" in the main namespace.
ENVELOPE_BYTES = len('42["sized",""]')


def sizes_around(threshold: dict) -> list[tuple[str, int]]:
    """The form and the size of each payload."""
    limit = threshold["bytes"]
    smaller = [max(limit - _VECTORS["headerBytes"], limit // 2)] if limit <= UPLOAD_BYTES else []
    payloads = []
    for form, envelope in [("text", ENVELOPE_BYTES), ("binary", 0)]:
        exact = [limit - envelope - 1, limit - envelope] if threshold.get("exact") else []
        payloads += [(form, size) for size in [*smaller, *exact, limit + 1]]
    return payloads
