# shellcheck shell=bash
# What `run` and `full` share: a clean environment, and steps with their times.

source "$(dirname "${BASH_SOURCE[0]}")/../cluster-tests/scripts/paths.sh"
cd "$ROOT" || exit
set -euo pipefail

# No test may be skipped here: a missing tool fails the test instead.
export ROOMCAST_REQUIRE_ALL=1
export CARGO_TERM_COLOR=never
export RUST_BACKTRACE=0
# Each crate is built once, which is faster without the state for a second build.
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=4
# A step that needs the slow tests says so itself.
unset ROOMCAST_SLOW TEST_NIGHTLY
# A variable that is left from debugging must not narrow a run.
unset ROOMCAST_SEED_COUNT TEST_TREE TEST_PYTHON PYTEST_ADDOPTS
for name in $(compgen -e); do
    [[ ! $name =~ _SEEDS?$ ]] || unset "$name"
done

times=()

# `step COMMAND...` runs a command, and records its time.
step() {
    local began=$SECONDS
    running=$*
    printf '\n=== %s (at %s s)\n' "$*" "$began"
    "$@"
    times+=("$(printf '%6s s  %s' $((SECONDS - began)) "$*")")
    running=
}

print_times() {
    local status=$?
    printf '\n=== times\n'
    printf '%s\n' ${times[@]+"${times[@]}"} "$(printf '%6s s  since the start' "$SECONDS")"
    # After a signal, the status can be 0 although a step was running.
    if [ "$status" -eq 0 ] && [ -z "${running:-}" ]; then echo "=== passed"; else echo "=== FAILED: ${running:-see above}"; fi
}
