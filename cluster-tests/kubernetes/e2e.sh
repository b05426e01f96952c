#!/usr/bin/env bash
# Runs the examples with their manifests on a Kubernetes of its own, which it removes afterwards. cluster.sh says what that needs.
#
#   e2e.sh [--short] [--rollouts N] [--language rust|nodejs|python]... [SCENE]...
#
# Without a language it runs all three, or with --short the first two.
# Exits with 77 if this machine cannot run the cluster. The logs of the pods and the failed health checks stay in target/kubernetes-e2e.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
cluster=cluster-tests/kubernetes/cluster.sh
"$cluster" check || exit 77

if [[ " $* " != *" --language"[\ =]* ]]; then
    set -- "$@" --language rust --language nodejs
    [[ " $* " == *" --short "* ]] || set -- "$@" --language python
fi
options=" $* "
runs() { [[ $options == *" --language"[\ =]"$1 "* ]]; }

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

if runs rust; then
    strip -o "$scratch/chat" "$built/examples/chat"
    "$cluster" load-image roomcast-chat 65532 "$scratch/chat"
fi

# The Node.js example, as its Dockerfile installs it. Its command line checks the health of all examples.
app=$scratch/app package=$scratch/app/node_modules/roomcast
mkdir -p "$package"
cp examples/nodejs/{package.json,server.js} "$app"
tar -cC src/nodejs --exclude typescript --exclude @types --exclude '*redis*' --exclude .bin node_modules | tar -xC "$app"
cp -r src/nodejs/{package.json,dist} "$package"
strip -o "$package/roomcast.node" "$built/libroomcast_nodejs.so"
if runs nodejs; then
    ARGUMENTS=/app/server.js "$cluster" load-image roomcast-nodejs 1000 "$(node -p process.execPath)" "$app:/app"
fi

# The Python example, with this machine's interpreter, the versions that the package's tests pin, and the arguments of its Dockerfile.
if runs python; then
    app=$scratch/python library=$scratch/library
    python3 -m venv "$scratch/venv"
    "$scratch/venv/bin/pip" install --quiet --disable-pip-version-check --target "$app" --requirement examples/python/requirements.txt \
        --constraint src/python/tests/requirements.txt --constraint src/python/tests/requirements-slow.txt
    cp examples/python/{server.py,index.html} "$app"
    tar -cC src/python --exclude '*.so' --exclude __pycache__ roomcast | tar -xC "$app"
    strip -o "$app/roomcast/_native.abi3.so" "$built/libroomcast_python.so"
    python3 -m compileall -q "$app/roomcast"
    standard=$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
    mkdir "$library"
    tar -chC "$standard" --exclude ./site-packages --exclude ./test --exclude './config-*' --exclude '*.opt-?.pyc' . | tar -xC "$library"
    interpreter=$(python3 -c 'import os, sys; print(os.path.realpath(sys._base_executable))')
    ARGUMENTS=$(sed -n '/^ENTRYPOINT/,$ { s/^ENTRYPOINT \["python",//; s/[]",\\]//g; p }' examples/python/Dockerfile) \
        "$cluster" load-image roomcast-python 1000 "$interpreter" "$app:/app" "$library:/usr/local/lib/${standard##*/}"
fi

rm -rf target/kubernetes-e2e
"$cluster" exec env CLI="$package/dist/cli.js" node cluster-tests/js/kubernetes/main.mjs "$@"
