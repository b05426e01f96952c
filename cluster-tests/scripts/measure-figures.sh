#!/usr/bin/env bash
# `measure-figures.sh [ROUNDS]` runs the benchmarks of `docs/performance.md` with a release's files for this machine, and replaces the
# records in `docs/figures`. An interrupted run replaces nothing. The default is three rounds.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "$ROOT"
rounds=${1:-3}
records=target/figures
rm -rf "$records"
mkdir -p "$records"

redis=$(redis-server --version | sed 's/.* v=\([^ ]*\).*/\1/')
nats=$(nats-server --version | sed 's/.* v//')

"$SCRIPTS/build-binaries.sh" target/tried/binaries
"$SCRIPTS/assemble-release.sh" target/tried/binaries target/tried
worker=$("$SCRIPTS/prepare-bench.sh" worker clients,redis,nats)
nodejs=$(ADDON=target/tried/binaries/$(host_platform)/roomcast.node "$SCRIPTS/prepare-bench.sh" nodejs)
python=$(WHEEL=$(echo target/tried/files/*.whl) "$SCRIPTS/prepare-bench.sh" python)

python_version() {
    "$python" -c 'import importlib.metadata, sys; print(importlib.metadata.version(sys.argv[1]))' "$1"
}

# A name and a value on each line.
printf '%s\t%s\n' \
    roomcast "$(python_version roomcast)" \
    machine "$(nproc) cores, $(lscpu | sed -n 's/^Model name: *//p' | head -1)" \
    Node.js "$(node -p process.versions.node), with Socket.IO $(node -p 'require("./src/nodejs/node_modules/socket.io/package.json").version')" \
    Python "$("$python" --version | cut -d ' ' -f 2), with python-socketio $(python_version python-socketio)" \
    brokers "Redis $redis, NATS $nats" \
    rounds "$rounds" >"$records/conditions.tsv"

# `measure BENCHMARK SECONDS SYSTEMS OPTION...`. A benchmark only starts the measured processes, so it needs no optimised build.
measure() {
    cargo bench --quiet --locked --profile dev --workspace --bench "${1//-/_}" -- --record "$records/$1.jsonl" --rounds "$rounds" \
        --worker "$worker" --nodejs "$nodejs" --python "$python" --seconds "$2" --systems "${@:3}"
}

measure server-to-server 0.5 roomcast,redis,redis-tls,nats,nats-tls --case '256 bytes|64 KiB'
measure clients 1 roomcast,roomcast-detour,redis,redis-sharded --case 'Node.js|uvicorn|Rust, 10 servers'
measure many-clients 1 roomcast,redis,redis-sharded
measure busy-rooms 2 roomcast,roomcast-sticky,redis-sharded --no-search --case Node.js --case '900, plain'
measure busy-rooms 2 roomcast,redis-sharded --no-search --case Node.js --case '30 rooms|replay|stalled'
measure busy-rooms 2 roomcast,roomcast-sticky,redis --no-search --case 'uvicorn|gevent|Rust' --case 'one room' --case plain
measure busy-rooms 2 roomcast,redis --no-search --case 'uvicorn|Rust' --case replay

cp "$records"/* docs/figures
