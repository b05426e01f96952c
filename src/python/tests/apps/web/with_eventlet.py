import importlib
import os

import eventlet

eventlet.monkey_patch()
os.environ["ASYNC_MODE"] = "eventlet"
importlib.import_module("web.with_flask").main()
