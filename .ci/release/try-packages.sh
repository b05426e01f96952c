#!/usr/bin/env bash
# `try-packages.sh FOLDER` serves the files of `assemble-release.sh` on loopback. Outside the checkout and without Rust, it installs them by
# URL with the manual's commands, and runs the README's first examples and the command line. It also runs on macOS, and in Git Bash.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
[ -e "${1:?usage: try-packages.sh FOLDER}/roomcast-$VERSION.tgz" ] || fail "$1 has no release of $VERSION: run assemble-release.sh first"
files=$(cd "$1" && pwd)
platform=$(host_platform)
PNPM=pnpm@12.32.0
export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1

main() {
    scratch=$(mktemp -d)
    node "$ROOT/.ci/release/serve-release.mjs" "$files" "v$VERSION" >"$scratch/url" &
    server=$!
    trap 'clean_up kill "$server"; cd /; clean_up rm -rf "$scratch"' EXIT
    until [ -s "$scratch/url" ]; do
        kill -0 "$server"
        sleep 0.1
    done
    url=$(cat "$scratch/url")
    downloads=$url/releases/download/v$VERSION

    hide_rust
    local parts=(checksums command npm pnpm pip)
    [ ! -e "$files/roomcast-$platform-$VERSION.tgz" ] || parts+=(separate_addon)
    for part in "${parts[@]}"; do
        echo "--- $part"
        mkdir "$scratch/$part"
        cd "$scratch/$part"
        "try_$part"
    done
}

try_checksums() {
    for file in "$files"/*; do
        [[ $file != *.sha256 ]] || continue
        curl -fsSL -O "$downloads/${file##*/}" -O "$downloads/${file##*/}.sha256"
        sha256 -c "${file##*/}.sha256"
    done
}

try_command() {
    commands docs/install.md roomcast-cli- | sed "s/linux-x64/$platform/; /win32/s/ roomcast\$/&.exe/" | run
    has_version ./roomcast
}

try_npm() {
    echo '{}' >package.json
    commands docs/install.md allow-remote | run
    npm install socket.io-client
    # As in a Docker build: from the lock file, with an empty cache.
    npm ci --ignore-scripts --cache "$scratch/npm-cache"
    has_version npm exec --no -- roomcast
    first_example server.mjs
}

try_pnpm() {
    mkdir "$scratch/tools"
    (cd "$scratch/tools" && echo '{}' >package.json && npm install "$PNPM")
    PATH=$scratch/tools/node_modules/.bin:$PATH
    echo '{}' >package.json
    pnpm add --store-dir "$scratch/store" socket.io socket.io-client "roomcast@$downloads/roomcast-$VERSION.tgz"
    rm -rf node_modules "$scratch/store"
    pnpm install --store-dir "$scratch/store" --frozen-lockfile --ignore-scripts
    has_version node_modules/.bin/roomcast
    first_example server.mjs
}

try_pip() {
    local bin=$PWD/venv/bin
    [[ $platform != win32-* ]] || bin=$PWD/venv/Scripts
    "$PYTHON" -m venv venv
    PATH=$bin:$PATH
    if [[ $platform == linux-*64 ]] && compgen -G "$files/*-manylinux_2_17_$(uname -m).whl" >/dev/null; then
        commands docs/install.md .whl | run
    else
        # Another system, or a build for this machine's glibc: only the platform tag differs from the manual's.
        pip download --no-index --no-deps --find-links "$files" roomcast
        local wheels=(*.whl)
        commands docs/install.md .whl | sed "s/manylinux.*\.whl/${wheels[0]##*-}/" | run
    fi
    pip install requests
    cp "$ROOT/src/python/tests/apps/installed.py" .
    python installed.py
    # The clients are installed there.
    cd "$scratch/npm"
    first_example server.py "$bin/python"
}

# As if this platform had passed only after the package `roomcast` was attached.
try_separate_addon() {
    echo '{}' >package.json
    commands docs/install.md allow-remote | run
    commands docs/install.md --save-optional | sed "s/darwin-arm64/$platform/" | run
    npm install socket.io-client
    rm -r node_modules/roomcast/addons
    first_example server.mjs
}

# Replaces each folder of the PATH that has Rust with links to its other programs.
hide_rust() {
    local program folder others
    while program=$(type -P cargo || type -P rustc); do
        folder=${program%/*} others=$(mktemp -d "$scratch/path.XXXXXX")
        [[ :$PATH: == *":$folder:"* ]] || fail "cannot hide $program: remove its folder from the PATH"
        find "$folder/" -mindepth 1 -maxdepth 1 ! -name 'cargo*' ! -name 'rust*' -exec ln -s {} "$others" \;
        PATH=$(tr : '\n' <<<"$PATH" | awk -v old="$folder" -v new="$others" '{ printf "%s%s", (NR > 1 ? ":" : ""), ($0 == old ? new : $0) }')
    done
}

# `commands PAGE TEXT` prints a block of the manual, with the local server as the repository.
commands() {
    block "$ROOT/$1" "$2" | sed "s#<URL of this repository>#$url#"
}

run() {
    bash -exo pipefail -c "$(cat)"
}

has_version() {
    [ "$("$@" --version)" = "roomcast $VERSION" ] || fail "\`$* --version\` does not print $VERSION"
}

first_example() {
    node "$ROOT/cluster-tests/js/first-examples.mjs" "$@"
}

main
