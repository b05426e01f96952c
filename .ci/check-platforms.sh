#!/usr/bin/env bash
# Checks that the crate, its test kit and both bindings compile for macOS and Windows, and that the macOS addon links.
# Zig compiles the C code of ring and zstd for them.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../cluster-tests/scripts/paths.sh"
cd "$ROOT"
"$SCRIPTS/prepare.sh" venv zig cargo-zigbuild==0.25.1 ziglang==0.17.1
export PATH=$ROOT/target/zig/bin:$PATH

# For Windows with the GNU toolchain, napi's build script looks for this library, although a check links nothing.
export LIBNODE_PATH=$ROOT/target/zig
touch "$LIBNODE_PATH/libnode.dll"

for target in aarch64-apple-darwin x86_64-pc-windows-gnu; do
    rustup target add "$target"
    PYO3_NO_PYTHON=1 cargo-zigbuild check --quiet --locked --target "$target" --all-features --lib --bins --examples \
        --package roomcast --package roomcast-nodejs --package roomcast-python
    cargo-zigbuild check --quiet --locked --target "$target" --lib --bins --package roomcast-testing
    echo "$target: it compiles"
done

cargo-zigbuild build --quiet --locked --target aarch64-apple-darwin --package roomcast-nodejs
echo "aarch64-apple-darwin: the addon links"
