#!/usr/bin/env bash
# Runs the examples with their manifests on a Kubernetes of its own, which it removes afterwards. cluster.sh says what that needs.
#
#   e2e.sh [--short] [--rollouts N] [--language rust|nodejs] [SCENE]...
#
# Exits with 77 if this machine cannot run the cluster. The logs of the pods and the failed health checks stay in target/kubernetes-e2e.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
cluster=cluster-tests/kubernetes/cluster.sh
"$cluster" check || exit 77

cargo build --quiet --workspace --lib --example chat
built=${CARGO_TARGET_DIR:-target}/debug
for folder in cluster-tests/js src/nodejs; do
    [ -d "$folder/node_modules" ] || (cd "$folder" && npm ci --no-audit --no-fund)
done
(cd src/nodejs && npm run --silent build)

scratch=$(mktemp -d)
export STATE=$scratch/cluster
trap '"$cluster" down; rm -rf --one-file-system "$scratch"' EXIT
trap 'exit 130' INT TERM
"$cluster" up || exit 77

# The Node.js example, as its Dockerfile installs it.
app=$scratch/app package=$scratch/app/node_modules/roomcast
mkdir -p "$package"
cp examples/nodejs/{package.json,server.js} "$app"
tar -cC src/nodejs --exclude typescript --exclude @types --exclude '*redis*' --exclude .bin node_modules | tar -xC "$app"
cp -r src/nodejs/{package.json,dist} "$package"
strip -o "$package/roomcast.node" "$built/libroomcast_nodejs.so"
strip -o "$scratch/chat" "$built/examples/chat"
"$cluster" load-image roomcast-chat 65532 "$scratch/chat"
ARGUMENT=/app/server.js "$cluster" load-image roomcast-nodejs 1000 "$(node -p process.execPath)" "$app:/app"

rm -rf target/kubernetes-e2e
"$cluster" exec env CLI="$package/dist/cli.js" node cluster-tests/js/kubernetes/main.mjs "$@"
