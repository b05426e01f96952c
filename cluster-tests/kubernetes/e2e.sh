#!/usr/bin/env bash
# Runs the examples with their manifests on a Kubernetes of its own, which it removes afterwards. cluster.sh says what that needs.
#
#   e2e.sh [--short] [--rollouts N] [--language rust|nodejs|python]... [SCENE]...
#
# Without a language it runs all three, or with --short the first two.
# `WHEEL` names a wheel for the Python example. A rollout has twelve workers, which nearly fill two cores with the unoptimised build.
# Exits with 77 if this machine cannot have a cluster. A missing tool, or a cluster that does not start, is a failure.
# The logs of the pods and the failed health checks stay in target/kubernetes-e2e.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/paths.sh"
cd "$ROOT"
cluster=cluster-tests/kubernetes/cluster.sh
"$cluster" check

if [[ " $* " != *" --language"[\ =]* ]]; then
    set -- "$@" --language rust --language nodejs
    [[ " $* " == *" --short "* ]] || set -- "$@" --language python
fi
options=" $* "
runs() { [[ $options == *" --language"[\ =]"$1 "* ]]; }

"$SCRIPTS/prepare.sh" packages cluster-tests/js
"$SCRIPTS/prepare.sh" node
if runs python; then "$SCRIPTS/prepare.sh" python-example; fi

scratch=$(mktemp -d)
export STATE=$scratch/cluster
trap '"$cluster" down; rm -rf --one-file-system "$scratch"' EXIT
trap 'exit 130' INT TERM
if ! "$cluster" up; then
    tail -n 15 "$STATE"/log/{boot,containerd,etcd,kube*} >&2
    echo "the cluster has failed to start: the end of its logs is above" >&2
    exit 1
fi

if runs rust; then
    strip -o "$scratch/chat" "$BUILT/examples/chat"
    "$cluster" load-image roomcast-chat 65532 "$scratch/chat"
fi

# The Node.js example, as its Dockerfile installs it. Its command line checks the health of all examples.
app=$scratch/app package=$scratch/app/node_modules/roomcast
mkdir -p "$package"
cp examples/nodejs/{package.json,server.js} "$app"
tar -cC src/nodejs --exclude typescript --exclude @types --exclude '*redis*' --exclude .bin node_modules | tar -xC "$app"
cp -r src/nodejs/{package.json,dist} "$package"
strip -o "$package/roomcast.node" "$BUILT/libroomcast_nodejs.so"
if runs nodejs; then
    ARGUMENTS=/app/server.js "$cluster" load-image roomcast-nodejs 1000 "$(node -p process.execPath)" "$app:/app"
fi

# The Python example, with this machine's interpreter, the versions that the package's tests pin, and the arguments of its Dockerfile.
if runs python; then
    app=$scratch/python library=$scratch/library
    mkdir "$app"
    tar -cC target/python-example/lib/python*/site-packages --exclude './pip*' --exclude './setuptools*' . | tar -xC "$app"
    cp examples/python/{server.py,index.html} "$app"
    if [ -n "${WHEEL:-}" ]; then
        python3 -m zipfile --extract "$WHEEL" "$app"
    else
        tar -cC src/python --exclude '*.so' --exclude __pycache__ roomcast | tar -xC "$app"
        strip -o "$app/roomcast/_native.abi3.so" "$BUILT/libroomcast_python.so"
    fi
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
