"""The `uwsgi` command."""

import os
import sys

import pyuwsgi

# A reload would otherwise run the interpreter outside its virtual environment.
os.environ["UWSGI_BINARY_PATH"] = sys.executable
pyuwsgi.run(sys.argv[1:])
