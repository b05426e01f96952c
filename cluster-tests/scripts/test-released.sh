#!/usr/bin/env bash
# Runs the slow tests that guard the update from the newest release. They have its version in their names.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

for part in programs node python; do
    "$SCRIPTS/prepare.sh" "$part"
done
"$SCRIPTS/prepare.sh" release 236a18a

"$SCRIPTS/test-node.sh" pages
# A filter that matches nothing would pass.
cargo test --quiet --workspace --test real_time _0_5_0 -- --list | grep ': test$' >/dev/null
ROOMCAST_SLOW=1 cargo test --workspace --test real_time _0_5_0
# These need only the packages of the quick tests.
TEST_PYTHON=$VENV/bin/python TEST_RELEASES=0_5_0=236a18a ROOMCAST_SLOW=1 "$SCRIPTS/test-python.sh" test_mixed_releases.py -k 0_5_0
