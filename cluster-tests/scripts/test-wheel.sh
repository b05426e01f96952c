#!/usr/bin/env bash
# `test-wheel.sh PYTHON pinned|newest [ARGUMENT]...` installs the wheel of `.ci/full packages` for an interpreter, outside the checkout, and runs the quick
# Python tests with it. With `newest`, the libraries and web servers have their newest versions. Further arguments and the variables
# are those of `test-python.sh`.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"
wheels=(target/tried/files/*.whl)
if [ ! -e "${wheels[0]}" ]; then
    echo "there is no wheel: run \`.ci/full packages\` first" >&2
    exit 1
fi
case ${2:-} in
pinned) libraries=(--requirement src/python/tests/requirements.txt) ;;
newest)
    libraries=("python-socketio[client,asyncio-client]" Flask-SocketIO msgpack pytest pytest-timeout pytest-xdist)
    libraries+=(aiohttp daphne Django eventlet fastapi gevent granian gunicorn Hypercorn pyuwsgi sanic tornado uvicorn uvicorn-worker websockets)
    ;;
*)
    echo "usage: test-wheel.sh PYTHON pinned|newest" >&2
    exit 2
    ;;
esac

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"$1" -m venv "$folder"
export TEST_PYTHON=$folder/bin/python
"$TEST_PYTHON" -m pip install --quiet --disable-pip-version-check "${wheels[0]}" "${libraries[@]}"
"$TEST_PYTHON" --version
"$TEST_PYTHON" -m pip list --disable-pip-version-check | grep -iE 'socketio|engineio|corn|gevent|granian|aiohttp |sanic |tornado'

export TEST_COMMAND="cluster-tests/scripts/test-wheel.sh $1 $2"
"$SCRIPTS/test-python.sh" "${@:3}"
