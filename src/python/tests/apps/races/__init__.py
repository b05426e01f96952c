"""Applications without roomcast for `UPSTREAM_RACES`. Their wrappers only delay the libraries, which raise the exceptions themselves."""

import atexit
import sys


@atexit.register
def report_imports():
    print("roomcast is imported:", "roomcast" in sys.modules)
