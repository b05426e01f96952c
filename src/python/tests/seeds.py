"""The number of seeds in a long variant."""

import os


def long_count(*, slow: int, nightly: int) -> int:
    return nightly if os.environ.get("TEST_NIGHTLY") == "1" else slow
