#!/usr/bin/env bash
# Lints and tests the load generator of the benchmarks, which has a workspace of its own.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT/cluster-tests/bench-worker"

cargo fmt --check
cargo clippy --locked --all-targets --features clients -- -D warnings
cargo test --locked --features clients
