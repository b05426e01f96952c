#!/usr/bin/env bash
# Runs Clippy on the crate with each set of features that users build: none, each feature alone, and the set of a release's files.
# `bridge` alone is the set of the npm and Python packages when they are built from source. Arguments replace these sets.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../cluster-tests/scripts/paths.sh"
cd "$ROOT"

mapfile -t features < <(sed -n '/^\[features\]/,/^\[\[/s/^\([a-z]*\) = .*/\1/p' Cargo.toml)
[[ " ${features[*]} " == *" bridge "* ]]
[ $# -gt 0 ] || set -- "" "${features[@]}" bridge,cli
for set; do
    echo "features: ${set:-none}"
    cargo clippy --quiet --locked --package roomcast --no-default-features --features "$set" -- -D warnings
done
