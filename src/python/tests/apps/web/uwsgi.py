"""The `uwsgi` command."""

import sys

import pyuwsgi

pyuwsgi.run(sys.argv[1:])
