#!/usr/bin/env bash
# Runs the examples with their manifests on a Kubernetes of its own, which it removes afterwards. cluster.sh says what that needs.
#
#   e2e.sh [--short] [--rollouts N] [--language rust|nodejs|python]... [SCENE]...
#   e2e.sh --nodes [--power-offs N] [--language rust|nodejs|python]... [SCENE]...
#
# The first form has one node. The second has three worker nodes, and its own scenes: an update, a bad release, and node failures.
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

export WORKER_NODES=0
if [[ $options == *" --nodes "* ]]; then
    WORKER_NODES=3
    "$SCRIPTS/prepare.sh" release
fi

scratch=$(mktemp -d)
export STATE=$scratch/cluster
trap '"$cluster" down; rm -rf --one-file-system "$scratch"' EXIT
trap 'exit 130' INT TERM
if ! "$cluster" up; then
    tail -n 15 "$STATE"/log/{boot,containerd,etcd,kube*} >&2
    echo "the cluster has failed to start: the end of its logs is above" >&2
    exit 1
fi

# Each of the next three functions loads an example's image. `$1` is the suffix of its name, `$2` the folder with `examples`, `$3` the folder
# with `src`, and `$4` the compiled code.
load_rust() {
    strip -o "$scratch/chat" "$4"
    "$cluster" load-image "roomcast-chat$1" 65532 "$scratch/chat"
}

# The Node.js example, as its Dockerfile installs it, and the programs of the scenes. Its command line checks the health of all examples.
load_nodejs() {
    local app=$scratch/app$1 package=$scratch/app$1/node_modules/roomcast
    mkdir -p "$package"
    cp "$2"/examples/nodejs/{package.json,server.js} cluster-tests/js/kubernetes/programs/*.mjs "$app"
    tar -cC src/nodejs --exclude typescript --exclude @types --exclude '*redis*' --exclude .bin node_modules | tar -xC "$app"
    cp -r "$3"/src/nodejs/{package.json,dist} "$package"
    # The build of a release has no bundle, which only the example's web page uses.
    cp src/nodejs/dist/client.global.js "$package/dist"
    strip -o "$package/roomcast.node" "$4"
    if runs nodejs; then
        ARGUMENTS=/app/server.js "$cluster" load-image "roomcast-nodejs$1" 1000 "$(node -p process.execPath)" "$app:/app"
    fi
}

# The Python example, with this machine's interpreter, the versions that the package's tests pin, and the arguments of its Dockerfile.
load_python() {
    local app=$scratch/python$1 library=$scratch/library$1 standard interpreter
    mkdir "$app"
    tar -cC target/python-example/lib/python*/site-packages --exclude './pip*' --exclude './setuptools*' . | tar -xC "$app"
    cp "$2"/examples/python/{server.py,index.html} "$app"
    if [[ $4 == *.whl ]]; then
        python3 -m zipfile --extract "$4" "$app"
    else
        tar -cC "$3/src/python" --exclude '*.so' --exclude __pycache__ roomcast | tar -xC "$app"
        strip -o "$app/roomcast/_native.abi3.so" "$4"
    fi
    python3 -m compileall -q "$app/roomcast"
    standard=$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
    mkdir "$library"
    tar -chC "$standard" --exclude ./site-packages --exclude ./test --exclude './config-*' --exclude '*.opt-?.pyc' . | tar -xC "$library"
    interpreter=$(python3 -c 'import os, sys; print(os.path.realpath(sys._base_executable))')
    ARGUMENTS=$(sed -n '/^ENTRYPOINT/,$ { s/^ENTRYPOINT \["python",//; s/[]",\\]//g; p }' "$2/examples/python/Dockerfile") \
        "$cluster" load-image "roomcast-python$1" 1000 "$interpreter" "$app:/app" "$library:/usr/local/lib/${standard##*/}"
}

if runs rust; then load_rust "" . . "$BUILT/examples/chat"; fi
load_nodejs "" . . "$BUILT/libroomcast_nodejs.so"
if runs python; then load_python "" . . "${WHEEL:-$BUILT/libroomcast_python.so}"; fi

rm -rf target/kubernetes-e2e
if [ "$WORKER_NODES" != 0 ]; then
    examples=target/kubernetes-e2e/released
    mkdir -p $examples
    git archive "$RELEASE" examples | tar -xC $examples
    released=(-released "$examples" "$BUILT/release-$RELEASE")
    if runs rust; then load_rust "${released[@]}" "$BUILT/examples/chat_$RELEASE"; fi
    if runs nodejs; then load_nodejs "${released[@]}" "$BUILT/examples/libnodejs_$RELEASE.so"; fi
    if runs python; then load_python "${released[@]}" "$BUILT/examples/libpython_$RELEASE.so"; fi
fi

"$cluster" exec env CLI="$scratch/app/node_modules/roomcast/dist/cli.js" node cluster-tests/js/kubernetes/main.mjs "$@"
