# shellcheck shell=bash disable=SC2034
# Where the scripts in this folder find the repository and its builds. They source this file.

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
SCRIPTS=$ROOT/cluster-tests/scripts

# The tree whose Node.js and Python tests run. `test-released-suites.sh` passes one that has the tests of a release.
TEST_TREE=${TEST_TREE:-$ROOT}

# Cargo's output folder. A Rust test passes its own.
BUILT=${TEST_PROFILE_DIR:-${CARGO_TARGET_DIR:-target}/debug}
[[ $BUILT == /* ]] || BUILT=$ROOT/$BUILT

# The suffix of shared libraries.
LIBRARY=so
[ "$(uname)" != Darwin ] || LIBRARY=dylib

# The Python environment of the tests.
VENV=$ROOT/target/python
[ "${ROOMCAST_SLOW:-}" != 1 ] || VENV=$ROOT/target/python-slow
