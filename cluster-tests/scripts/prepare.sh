#!/usr/bin/env bash
# Installs and builds what tests need. A part that is up to date is left alone, and needs no registry.
#
#   prepare.sh integration                 all that `test-integration.sh` needs
#   prepare.sh programs                    the examples and the command line
#   prepare.sh libraries                   the list of the libraries that `cargo test --workspace` has built
#   prepare.sh packages FOLDER             the npm packages in a folder's lock file
#   prepare.sh node                        the npm package, with its addon
#   prepare.sh requirements                a Python environment with the packages that the tests pin
#   prepare.sh python                      the Python package, in that environment
#   prepare.sh python-example              an environment with the packages of `examples/python`, in the pinned versions
#   prepare.sh manifest-tools              an environment for `kubernetes/check.sh`
#   prepare.sh site-tools                  an environment for `site.sh`
#   prepare.sh venv NAME PIP_ARGUMENT...   another Python environment, in target/NAME
#   prepare.sh source                      the source of the newest release
#   prepare.sh release                     its programs and packages
#
# Exits with 77 if this machine lacks a tool or cannot reach a registry. The last line is then "REQUIREMENT: REMEDY".
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

needs() {
    echo "$1: $2"
    exit 77
}

# Builds targets of the workspace in the current folder. With the whole workspace and an example, the dependencies have the same
# features as in `cargo test --workspace`, so none is rebuilt.
cargo_build() {
    local profile=${BUILT##*/}
    "${CARGO:-cargo}" build --quiet --workspace --target-dir "${BUILT%/*}" --profile "${profile/debug/dev}" "$@"
}

# Also saves cargo's list of the artifacts in the file `$1`, where tests find the programs and libraries.
cargo_build_listed() {
    cargo_build --message-format=json-render-diagnostics "${@:2}" >"$1.$$"
    mv "$1.$$" "$1"
}

# Copies a file unless it is there already. Writing to a shared library itself would crash the processes that have loaded it.
replace() {
    cmp -s "$1" "$2" && return
    cp "$1" "$2.$$"
    mv "$2.$$" "$2"
}

# Compiles the package in the current folder without checking the types, which is the job of `just lint`.
compile_typescript() {
    rm -rf dist
    node_modules/.bin/tsc --noCheck "$@"
}

part_programs() {
    mkdir -p "$BUILT"
    cargo_build_listed "$BUILT/artifacts.json" --bins --examples --features roomcast-test-support/servers
}

part_libraries() {
    cargo_build_listed "$BUILT/libraries.json" --bin scenario --example chat
}

part_integration() {
    part_packages cluster-tests/js
    part_programs
    part_node
    part_python
    "${CARGO:-cargo}" test --quiet --workspace --no-run --lib --test gap_oracle --test real_time
}

part_packages() {
    command -v node >/dev/null || needs "Node.js 26" "install it"
    local installed=$1/node_modules/.package-lock.json
    [ -e "$installed" ] && [ -z "$(find "$1/package-lock.json" -newer "$installed")" ] && return
    command -v npm >/dev/null || needs "packages from npm" "install npm"
    echo "npm installs the packages of $1" >&2
    # Both take the versions of the lock file. Only `npm ci` fails if that lacks a package, but it deletes the installed ones before it knows
    # whether it can get others.
    local install=(install --no-save)
    [ "${ROOMCAST_REQUIRE_ALL:-}" != 1 ] || install=(ci)
    (cd "$1" && npm "${install[@]}" --include=dev --no-audit --no-fund --fetch-retries=1 --fetch-timeout=60000 --loglevel=error >&2) ||
        needs "packages from npm" "\`npm ${install[0]}\` has failed in $1"
}

part_node() {
    part_packages src/nodejs
    cargo_build --lib --example chat &
    (
        cd src/nodejs
        [ -e dist/client.mjs ] && [ -z "$(find lib tsconfig.json bundle.mjs -newer dist/client.mjs)" ] && exit
        compile_typescript
        node bundle.mjs
    )
    wait $!
    replace "$BUILT/libroomcast_nodejs.$LIBRARY" src/nodejs/roomcast.node
}

part_venv() {
    local folder=$ROOT/target/$1 wanted argument
    shift
    wanted=$(for argument; do cat -- "$argument" 2>/dev/null || echo "$argument"; done)
    [ -x "$folder/bin/python" ] && [ "$(cat "$folder/installed" 2>/dev/null)" = "$wanted" ] && return
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null || needs "Python 3.10" "install it as python3"
    echo "pip installs the packages of $folder" >&2
    if ! { python3 -m venv --clear "$folder" && "$folder/bin/python" -m pip install --quiet --disable-pip-version-check "$@"; } >&2; then
        needs "packages from PyPI" "install python3-venv, and let pip reach PyPI"
    fi
    echo "$wanted" >"$folder/installed"
}

part_requirements() {
    local pinned=(--requirement src/python/tests/requirements.txt)
    [ "${ROOMCAST_SLOW:-}" != 1 ] || pinned+=(--requirement src/python/tests/requirements-slow.txt)
    part_venv "${VENV##*/}" --no-deps "${pinned[@]}"
}

part_python() {
    part_requirements
    local libraries=("$VENV"/lib/python*/site-packages)
    local link=${libraries[0]}/roomcast.pth
    [ "$(cat "$link" 2>/dev/null)" = "$ROOT/src/python" ] || echo "$ROOT/src/python" >"$link"
    cargo_build --lib --example chat
    replace "$BUILT/libroomcast_python.$LIBRARY" src/python/roomcast/_native.abi3.so
}

part_python-example() {
    part_venv python-example --requirement examples/python/requirements.txt \
        --constraint src/python/tests/requirements.txt --constraint src/python/tests/requirements-slow.txt
}

part_manifest-tools() {
    part_venv manifest-tools --no-deps --requirement cluster-tests/kubernetes/requirements.txt
}

part_site-tools() {
    part_venv site-tools --no-deps --requirement docs/site/requirements.txt
}

part_source() {
    local folder=$BUILT/release-$RELEASE
    [ ! "$folder/examples.txt" -nt "$SCRIPTS/copy-release.sh" ] || return 0
    git cat-file -e "$RELEASE" 2>/dev/null || needs "the history of the repository" "run \`git fetch --unshallow\`"
    "$SCRIPTS/copy-release.sh" "$folder.$$"
    rm -rf "$folder"
    mv "$folder.$$" "$folder"
}

part_release() {
    part_source
    part_packages src/nodejs
    cd "$BUILT/release-$RELEASE"
    # shellcheck disable=SC2046 # One word for each example.
    cargo_build_listed artifacts.json $(sed 's/^/--example=/' examples.txt) &
    cd src/nodejs
    if [ ! -e roomcast.node ]; then
        ln -sfn "$ROOT/src/nodejs/node_modules" node_modules
        compile_typescript --declaration false
    fi
    wait $!
    replace "$BUILT/examples/libnodejs_$RELEASE.$LIBRARY" roomcast.node
    # Today's program, which runs with both versions.
    replace "$ROOT/src/nodejs/tests/versions-server.mjs" tests/versions-server.mjs
    replace "$BUILT/examples/libpython_$RELEASE.$LIBRARY" ../python/roomcast/_native.abi3.so
}

if [ "$(type -t "part_${1:-}")" != function ]; then
    sed -n '2,/^set/s/^# \{0,1\}//p' "$SCRIPTS/prepare.sh"
    exit 2
fi
"part_$1" "${@:2}"
