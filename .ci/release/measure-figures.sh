#!/usr/bin/env bash
# `measure-figures.sh [ROUNDS] [PART]...` runs the benchmarks of `docs/performance.md` with a release's files for this machine. The
# defaults are three rounds and all parts.
#
# Measurements stay in `target/figures`, in a folder for the commit and its uncommitted changes, and a later run repeats none of them.
# A complete part replaces its records and its conditions in `docs/figures`.
# shellcheck disable=SC2329 # The parts are called by their names.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "$ROOT"

PARTS=(busy-rooms many-clients cluster-size clients features)
ALL_WAYS=roomcast-sticky,roomcast-shared,roomcast

# `measure BENCHMARK SECONDS SYSTEMS OPTION...`. A benchmark only starts the measured processes, so it needs no optimised build.
measure() {
    cargo bench --quiet --locked --profile dev --workspace --bench "$1" -- --record "$records/$part.jsonl" --resume --rounds "$rounds" \
        --worker "$worker" --nodejs "$nodejs" --python "$python" --seconds "$2" --systems "${@:3}"
}

part_busy-rooms() {
    measure busy_rooms 2 $ALL_WAYS,redis-sharded --no-search --case Node.js --case 'one room' --case 'plain|replay'
    measure busy_rooms 2 $ALL_WAYS,redis --no-search --case 'uvicorn|Rust' --case 'one room' --case 'plain|replay'
}

part_many-clients() {
    measure many_clients 1.5 $ALL_WAYS,redis-sharded --case Node.js --clients 2000
    measure many_clients 1.5 $ALL_WAYS,redis --case Rust --clients 2000
    measure many_clients 1.5 $ALL_WAYS,redis --case uvicorn
}

part_cluster-size() {
    measure many_clients 2 roomcast-sticky,redis,redis-sharded --servers 3,24 --case 'Node.js|Rust'
}

part_clients() {
    measure clients 1 roomcast,redis,redis-sharded --case 'Node.js|uvicorn|Rust, 10 servers' --case WebSocket
}

part_features() {
    "$SCRIPTS/prepare.sh" packages cluster-tests/js
    node cluster-tests/js/features/main.mjs --record "$records/$part.jsonl" --rounds "$rounds" --worker "$worker" --nodejs "$nodejs" --python "$python"
}

rounds=3
if [[ ${1:-} =~ ^[1-9][0-9]*$ ]]; then
    rounds=$1
    shift
fi
[ $# -gt 0 ] || set -- "${PARTS[@]}"
for part; do
    if [[ " ${PARTS[*]} " != *" $part "* ]]; then
        echo "there is no part $part; expected one of ${PARTS[*]}" >&2
        exit 2
    fi
done

# The pages are left out, because a run changes them.
records=target/figures/$(.ci/tree-id.sh ':!docs' ':!README.md')
mkdir -p "$records"

redis=$(redis-server --version | sed 's/.* v=\([^ ]*\).*/\1/')

.ci/release/build-binaries.sh target/tried/binaries
.ci/release/assemble-release.sh target/tried/binaries target/tried
worker=$("$SCRIPTS/prepare-bench.sh" worker clients)
nodejs=$(ADDON=target/tried/binaries/$(host_platform)/roomcast.node "$SCRIPTS/prepare-bench.sh" nodejs)
python=$(WHEEL=$(echo target/tried/files/*.whl) "$SCRIPTS/prepare-bench.sh" python)

python_version() {
    "$python" -c 'import importlib.metadata, sys; print(importlib.metadata.version(sys.argv[1]))' "$1"
}

# A name and a value on each line.
conditions=$(printf '%s\t%s\n' \
    roomcast "$(python_version roomcast), commit $(git rev-parse --short=8 HEAD)" \
    machine "$(nproc) cores, $(lscpu | sed -n 's/^Model name: *//p' | head -1)" \
    Node.js "$(node -p process.versions.node), with Socket.IO $(node -p 'require("./src/nodejs/node_modules/socket.io/package.json").version')" \
    Python "$("$python" --version | cut -d ' ' -f 2), with python-socketio $(python_version python-socketio)" \
    Redis "$redis" \
    rounds "$rounds")

for part; do
    "part_$part"
    if grep -q '"error":' "$records/$part.jsonl"; then
        echo "some measurements of $part have failed: run this command again to repeat them" >&2
        exit 1
    fi
    # An earlier run may have had more rounds.
    grep -E "\"round\":($(seq -s '|' "$rounds"))[,}]" "$records/$part.jsonl" >"docs/figures/$part.jsonl"
    echo "$conditions" >"docs/figures/$part.tsv"
done
