#!/usr/bin/env bash
# Fails if a dependency has a release that its manifest excludes. Then builds the libraries with the newest crates, as new projects would
# resolve them, and runs the tests that depend on the internals of socketioxide.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../cluster-tests/scripts/paths.sh"
cd "$ROOT"

# `docs/security.md` has the reasons for the first two. socketioxide-redis needs the third.
HELD_BACK='^(bincode v2|chitchat v0\.11|socketioxide v0\.18)\.'

status=0
for manifest in Cargo.toml cluster-tests/{bench-worker,fuzz}/Cargo.toml; do
    direct=$(cargo metadata --no-deps --format-version 1 --manifest-path "$manifest" |
        node -p 'JSON.parse(fs.readFileSync(0)).packages.flatMap((it) => it.dependencies).map((it) => it.name).join("|")')
    report=$(cargo update --dry-run --verbose --color never --manifest-path "$manifest" 2>&1)
    # Such as "Unchanged a v1.0.0 (available: v2.0.0)" and "Updating a v1.0.0 -> v1.0.1 (available: v2.0.0)".
    if sed -nE "s/^ *[A-Z][a-z]+ (($direct) v.*\(available: .*)/\1/p" <<<"$report" | grep -vE "$HELD_BACK"; then
        echo "$manifest excludes the newest releases of these crates: require them, or add them to HELD_BACK with a reason" >&2
        status=1
    fi
done

mkdir -p target/newest-crates
cp Cargo.toml Cargo.lock target/newest-crates
ln -sfn "$PWD"/{src,examples,cluster-tests} target/newest-crates
cd target/newest-crates
cargo update
# The gate has tested these versions.
cmp -s Cargo.lock "$ROOT/Cargo.lock" && exit "$status"
cargo check --workspace --lib --all-features
cargo test -p roomcast --lib socketioxide::tests::server::
TEST_ROOMCAST_MTU=1500 cargo test -p roomcast-testing --test real_time -- last_hop:: upstream:: serve::
exit "$status"
