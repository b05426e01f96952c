#!/usr/bin/env bash
# `copy-release.sh FOLDER` extracts the newest release, set up to reuse the dependencies that are already built. It gets today's profile,
# today's features through an extra workspace member, and today's lock file, unless a package that affects the wire format has changed.
#
# Both versions are built into the same folder, so the programs and bindings of the release become examples with the commit in their names.
# `examples.txt` lists them.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
mkdir -p "$1/today/src"
cd "$1"
git -C "$ROOT" archive "$RELEASE" | tar -x

# `take_tables PREFIX` replaces these tables of the release's manifest with today's.
take_tables() {
    tables() { awk -v prefix="[$1" -v wanted="$2" '/^\[/ { matches = index($0, prefix) == 1 } matches == wanted' "$3"; }
    { tables "$1" 0 Cargo.toml && tables "$1" 1 "$ROOT/Cargo.toml"; } >Cargo.toml.new
    mv Cargo.toml.new Cargo.toml
}
take_tables profile.dev
# Cargo names build artifacts by version and features, not by the location of the workspace. Without this empty feature, it would reuse
# today's library for a release with the same version number.
sed -i.old 's/^default = \[/released = []\
&"released", /' Cargo.toml

wire_versions() { grep -A1 -E '^name = "(bincode|chitchat|quinn|quinn-proto|rmp-serde|rustls|serde_json|socketioxide|zstd)"' "$1"; }
if [ "$(wire_versions "$ROOT/Cargo.lock")" = "$(wire_versions Cargo.lock)" ]; then
    cp "$ROOT/Cargo.lock" .
    take_tables workspace.dependencies
    printf '[package]\nname = "today"\nedition = "2024"\n' >today/Cargo.toml
    sed -n '/^\[dependencies\]/,/^\[dev-dependencies\]/{/opentelemetry/d; s/, optional = true//; p;}' "$ROOT/Cargo.toml" >>today/Cargo.toml
    touch today/src/lib.rs
    sed -i.old 's/^members = \[/&"today", /' Cargo.toml
fi

# `example NAME PACKAGE PATH CRATE_TYPE` adds an example.
example() {
    printf '\n[[example]]\nname = "%s_%s"\npath = "%s"\ncrate-type = ["%s"]\n' "$1" "$RELEASE" "$3" "$4" >>"$2/Cargo.toml"
    echo "$1_$RELEASE" >>examples.txt
}
# Today's program, which is built with both versions.
ln -s "$ROOT/cluster-tests/tests/released/server.rs" today/server.rs
example server . today/server.rs bin
example chat . examples/chat/main.rs bin
example emitter . examples/emitter.rs bin
for program in documents returns selects; do
    example "$program" . "cluster-tests/tests/fixtures/$program/server.rs" bin
done
example nodejs src/nodejs addon.rs cdylib
example python src/python native/lib.rs cdylib
