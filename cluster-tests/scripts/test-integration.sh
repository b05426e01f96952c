#!/usr/bin/env bash
# Runs the quick tests that `cargo test --workspace` leaves out: those of both packages, those in real time, and the oracle for replay.
# It installs what they need from npm and PyPI, and reuses that command's build. Each suite runs even if an earlier one has failed.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

"$SCRIPTS/prepare.sh" integration

python_tests() {
    "$SCRIPTS/test-python.sh" --numprocesses="$2" --dist=loadfile -m "not slow" "$1"
}

node_and_contract() {
    # A subshell does not inherit it.
    trap 'exit 130' INT
    "$SCRIPTS/test-node.sh"
    local status=$?
    python_tests cluster-tests/contract 4 && return "$status"
}

trap end_spare_work EXIT
in_spare_time run_suite gap_oracle timed cargo test --workspace --test gap_oracle

# Most of their tests wait, so two suites run side by side. Unlike a background job, a pipeline leaves SIGINT to the tests and their servers.
failed=()
set +e
{ node_and_contract >&3 | python_tests src/python/tests 2; } 3>&1
statuses=("${PIPESTATUS[@]}")
set -e
[ "${statuses[0]}" -eq 0 ] || failed+=("Node.js or the contract suite")
[ "${statuses[1]}" -eq 0 ] || failed+=(Python)
# This test starts a process, which would hold the sockets of the other tests for a moment.
spawns=a_socket_that_another_process_has
run_suite unit timed cargo test --workspace --lib -- --ignored --skip $spawns || failed+=("unit tests")
run_suite unit-spawning timed cargo test --workspace --lib -- --ignored $spawns || failed+=("$spawns")
run_suite real_time timed cargo test --workspace --test real_time || failed+=(real_time)
finish_spare_work || failed+=(gap_oracle)

printf '\nThe logs are in %s.\n' "$TEST_LOGS"
grep -hE '^SKIPPED |: skipped: needs ' "$TEST_LOGS"/*.log || true
if [ ${#failed[@]} -gt 0 ]; then
    echo "FAILED: ${failed[*]}"
    grep -hE '^to repeat: |^test .* FAILED$' "$TEST_LOGS"/*.log || true
    exit 1
fi
echo "All suites have passed."
