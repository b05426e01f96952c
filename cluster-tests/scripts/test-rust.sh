#!/usr/bin/env bash
# Runs the README's test command with the given further arguments, and prints the slowest tests.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

timed cargo test --workspace "$@"
