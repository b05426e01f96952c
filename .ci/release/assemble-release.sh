#!/usr/bin/env bash
# `assemble-release.sh BINARIES FOLDER` packs all platforms that `build-binaries.sh` has put into BINARIES. FOLDER/files gets the files of
# a release, and FOLDER/npm the packages for npm's registry. It needs Node.js and Python 3.11, but no Rust.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
[ $# -eq 2 ] || fail "usage: assemble-release.sh BINARIES FOLDER"
compgen -G "$1/*/roomcast.node" >/dev/null || fail "there are no binaries in $1: run build-binaries.sh first"
binaries=$(cd "$1" && pwd)
rm -rf "${2:?}"/{files,npm}
mkdir -p "$2/files"
out=$(cd "$2" && pwd)
scratch=$(mktemp -d)
trap 'clean_up rm -rf "$scratch"' EXIT

"$SCRIPTS/prepare.sh" packages src/nodejs
(cd "$ROOT/src/nodejs" && rm -rf dist && npm run --silent build -- --noCheck && node pack.mjs "$out/npm" "$binaries"/*)
# These are links into the checkout.
rm -r "$out/npm/roomcast/node_modules"

cd "$out/files"
node "$ROOT/src/nodejs/pack-release.mjs" "$out/npm" "$scratch/npm"
npm pack --loglevel=error "$scratch"/npm/* >/dev/null

for folder in "$binaries"/*; do
    "$PYTHON" "$ROOT/.ci/release/make-wheel.py" "$folder" .

    name=roomcast-cli-$VERSION-${folder##*/} program=roomcast
    [[ $name != *-win32-* ]] || program=roomcast.exe
    mkdir "$scratch/$name"
    cp "$folder/$program" "$folder/THIRD-PARTY-LICENSES" "$ROOT/LICENSE" "$scratch/$name"
    # The artifacts of a workflow lose their modes.
    chmod 755 "$scratch/$name/$program"
    (cd "$scratch/$name" && tar -czf - -- *) >"$name.tar.gz"
done

for file in *; do
    write_checksum "$file"
done
cat ./*.sha256
