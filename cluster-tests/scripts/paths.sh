# shellcheck shell=bash disable=SC2034
# Where the scripts in this folder find the repository, its builds and its newest release, and how they run a suite. They source this file.

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
SCRIPTS=$ROOT/cluster-tests/scripts

# The tree whose Node.js tests run. `test-newest-node.sh` passes a copy with other packages.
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

# The tools that `.ci/run` unpacks. PyO3 is rebuilt whenever the path changes.
for tools in "$ROOT"/target/tools/{promtool/usr/bin,nginx/usr/sbin}; do
    [[ ! -d $tools || $PATH == *"$tools"* ]] || PATH=$PATH:$tools
done

# The commit of the newest release.
RELEASE=$(awk '/^[0-9]/ { print $2 }' "$SCRIPTS/releases.txt")

# The Python tests that go through all web servers. They take as long as all others, so the full run has a part for them.
WEB_FILES=(test_{forwarding,proxies,shutdown,web_servers}.py)

# A test runner handles Ctrl-C itself, and the shell would then go on with the next one.
trap 'exit 130' INT

# The logs of this run, and of the scripts that it calls.
export TEST_LOGS=${TEST_LOGS:-${BUILT%/*}/test-logs/$(date +%Y%m%d-%H%M%S)}

# `repeating COMMAND` prints a command with the variables that select this run's tests and seeds.
repeating() {
    env | grep -E '^(ROOMCAST_(SLOW|REQUIRE_ALL|SEED|SEED_COUNT)|TEST_(NIGHTLY|ROOMCAST_MTU)|[A-Z_]+_SEEDS?)=[0-9-]*$' | sort | tr '\n' ' ' || true
    echo "$1"
}

# `timed COMMAND...` runs `cargo test`, and prints the slowest tests of each test program.
timed() {
    env "CARGO_TARGET_$(rustc --print host-tuple | tr a-z- A-Z_)_RUNNER=$SCRIPTS/time-tests.sh" "$@"
}

# `in_spare_time COMMAND...` starts a command that gets only the processor time that all others leave. `finish_spare_work` waits for it, prints
# its output, and returns its status. A script has one such command at a time, and calls `end_spare_work` at its exit.
in_spare_time() {
    spare_output=$(mktemp)
    # In its own process group.
    set -m
    (
        renice -n 19 -p "$BASHPID" >/dev/null
        "$@"
    ) >"$spare_output" 2>&1 </dev/null &
    spare_work=$!
    set +m
}

finish_spare_work() {
    local status=0
    wait "$spare_work" || status=$?
    spare_work=
    cat "$spare_output"
    rm "$spare_output"
    return "$status"
}

end_spare_work() {
    [ -z "${spare_work:-}" ] || kill -- "-$spare_work" 2>/dev/null || true
}

# `run_suite NAME COMMAND...` runs tests, and keeps their output. Their servers use Ethernet's packet sizes, unless the variable is
# set to the empty string.
run_suite() {
    local log=$TEST_LOGS/$1-$$.log status=0
    mkdir -p "$TEST_LOGS" 2>/dev/null || log=$(mktemp)
    set -o pipefail
    TEST_ROOMCAST_MTU=${TEST_ROOMCAST_MTU-1500} "${@:2}" 2>&1 | tee -i "$log" || status=$?
    [ "$status" -eq 0 ] || echo "The log is in $log." >&2
    return "$status"
}
