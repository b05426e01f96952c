#!/usr/bin/env bash
# Cargo's runner for test programs, which `paths.sh` sets: it prints the slowest tests of each program after its results.
set -euo pipefail

# Doc tests are elsewhere, and take no options.
[[ $1 =~ -[0-9a-f]{16}$ ]] || exec "$@"

# The standard harness reports times only as an unstable option. The variable reaches no compiler: see `without_package_variables`.
RUSTC_BOOTSTRAP=1 "$@" -Z unstable-options --report-time | awk -v count="${TEST_SLOWEST:-10}" '
    BEGIN { slowest = "sort -rn | head -n " count }
    { print; fflush() }
    /^test .* <[0-9.]+s>$/ { printf "%7.1f s  %s\n", substr($NF, 2) + 0, $2 | slowest }
    END { close(slowest) }'
