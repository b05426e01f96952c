"""Prints the uncaught exception of a thread with one write, so that other output does not end up within its traceback."""

import os
import threading
import traceback


def install():
    threading.excepthook = lambda args: os.write(2, "".join(traceback.format_exception(args.exc_value)).encode())
