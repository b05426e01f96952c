"""A script that replaces itself with the web server for an import string.

It imports the application only to learn its kind. The web server imports it again, because gevent
has to patch the process first.
"""

import gc
import importlib.util
import inspect
import os
import pkgutil
import sys

WEB_SERVERS = {
    "asgi": "uvicorn --no-access-log --host 127.0.0.1 --port {PORT}",
    "threading": (
        "gunicorn --workers 1 --timeout 0 --bind {HTTP} --worker-class gthread --threads 200"
    ),
    "gevent": "gunicorn --workers 1 --timeout 0 --bind {HTTP} --worker-class gevent",
}


def main(name: str) -> None:
    mode = _async_mode(pkgutil.resolve_name(name))
    if mode not in WEB_SERVERS:
        sys.exit(
            f'{name} has async_mode="{mode}": instead of an import string, give the command that '
            "starts it"
        )
    words = WEB_SERVERS[mode].format_map(os.environ).split()
    if importlib.util.find_spec(words[0]) is None:
        sys.exit(
            f"{name} needs {words[0]}: run `pip install {words[0]}`, or give the command that "
            "starts it with another web server"
        )
    # The servers would take over the control socket of the user's own gunicorn.
    if words[0] == "gunicorn" and hasattr(
        importlib.import_module("gunicorn.config"), "ControlSocketDisable"
    ):
        words.append("--no-control-socket")
    os.execv(sys.executable, [sys.executable, "-m", *words, name])


def _async_mode(app: object) -> str:
    # Frameworks hide the Socket.IO server behind their middleware.
    engineio = importlib.import_module("engineio")
    # Discarded servers, such as that of roomcast's trial, must not count.
    gc.collect()
    modes = {
        str(it.async_mode)
        for it in gc.get_objects()
        if issubclass(type(it), (engineio.Server, engineio.AsyncServer))
    }
    if len(modes) == 1:
        return modes.pop()
    return (
        "asgi"
        if inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(type(app).__call__)
        else "threading"
    )


if __name__ == "__main__":
    # The files beside this one must not hide the application's modules.
    folder = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [os.getcwd(), *(path for path in sys.path if os.path.realpath(path) != folder)]
    main(sys.argv[1])
