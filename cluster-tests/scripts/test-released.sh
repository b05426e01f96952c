#!/usr/bin/env bash
# Runs the mixed clusters of today's servers and those of the newest release. In Rust, these tests have `newest_release` in their names.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

"$SCRIPTS/prepare.sh" integration
"$SCRIPTS/prepare.sh" release
status=0
if ! cargo test --quiet --workspace --test real_time -- --ignored --list newest_release | grep ': test$' >/dev/null; then
    echo "no test of the suite real_time has newest_release in its name" >&2
    status=1
fi
run_suite real_time-released timed cargo test --workspace --test real_time -- --ignored newest_release || status=1
# These need only the packages of the quick tests.
TEST_PYTHON=$VENV/bin/python ROOMCAST_SLOW=1 "$SCRIPTS/test-python.sh" test_mixed_{releases,release_scenes}.py || status=1
exit "$status"
