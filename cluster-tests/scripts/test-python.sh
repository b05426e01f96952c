#!/usr/bin/env bash
# Builds the Python package, and runs pytest with the given arguments, by default with all tests of this run: those of the package, and the
# contract suite. A file is a path, or a name like `test_replay.py` in either folder.
# The mixed clusters with the newest release run only if their files are named.
# With `TEST_PYTHON`, it uses that interpreter and the package that is installed for it.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"

options=(-q -rfEs --tb=short -p no:cacheprovider -p report "--durations=${TEST_SLOWEST:-10}" "--rootdir=$ROOT")
# A test that hangs fails, and shows where it is. If native code or another thread blocks that, the fault handler ends the process.
timeout=240
[ "${ROOMCAST_SLOW:-}" != 1 ] || timeout=540
options+=("--timeout=$timeout" -o "faulthandler_timeout=$((timeout + 30))" -o faulthandler_exit_on_timeout=true)
# Most tests wait, so two files run at a time.
[ $# -gt 0 ] || options+=(--numprocesses=2 --dist=loadfile)
[ $# -gt 0 ] || [ "${ROOMCAST_SLOW:-}" = 1 ] || options+=(-m "not slow")
folders=("$ROOT"/{src/python/tests,cluster-tests/contract})
files=()
for argument; do
    if [[ $argument =~ ^(--ignore=)?([^-:][^:]*/|/)?(test_[a-z0-9_]+\.py)(::.*)?$ ]]; then
        file=${folders[0]}/${BASH_REMATCH[3]}
        [ -e "$file" ] || file=${folders[1]}/${BASH_REMATCH[3]}
        if [ -n "${BASH_REMATCH[1]}" ]; then options+=("--ignore=$file"); else files+=("$file${BASH_REMATCH[4]}"); fi
    elif [[ $argument =~ (src/python/tests|cluster-tests/contract)/?$ ]]; then
        files+=("$ROOT/${BASH_REMATCH[1]}")
    else
        options+=("$argument")
    fi
done
[ ${#files[@]} -gt 0 ] || files=("${folders[@]}")
# pytest still collects an ignored file that is named.
options+=("--ignore-glob=/*/test_mixed_release*.py")

# The official JavaScript client, and servers in the other languages for mixed clusters.
"$SCRIPTS/prepare.sh" packages cluster-tests/js
"$SCRIPTS/prepare.sh" programs
"$SCRIPTS/prepare.sh" node
export CHAT=$BUILT/examples/chat SELECTS=$BUILT/examples/selects RETURNS=$BUILT/examples/returns
export DOCUMENTS=$BUILT/examples/documents GAME=$BUILT/examples/game
[ -n "${TEST_PYTHON:-}" ] || "$SCRIPTS/prepare.sh" python
# Without the history of the repository, the tests with the release skip themselves.
if [[ ${files[*]} == */test_mixed_release* && ${ROOMCAST_SLOW:-} == 1 ]] && "$SCRIPTS/prepare.sh" source; then
    "$SCRIPTS/prepare.sh" release
    export RELEASED=$BUILT/release-$RELEASE
    export RELEASED_SELECTS=$BUILT/examples/selects_$RELEASE RELEASED_DOCUMENTS=$BUILT/examples/documents_$RELEASE
fi

# With these, Node.js and Python take several times as long to start.
unset NODE_EXTRA_CA_CERTS PYTHONDONTWRITEBYTECODE
# `python -m` puts this folder on the path, so both suites find the harness.
cd "${folders[0]}"
TEST_COMMAND=$(repeating "${TEST_COMMAND:-cluster-tests/scripts/test-python.sh}")
export TEST_COMMAND
run_suite python "${TEST_PYTHON:-$VENV/bin/python}" -m pytest "${options[@]}" "${files[@]}"
