#!/usr/bin/env bash
# `build-binaries.sh FOLDER [PLATFORM]...` compiles the addon, the extension module and the command line into FOLDER/PLATFORM, with the
# licences of their crates. It is the only step towards a release's files that needs Rust.
#
# Without a platform, it builds for this machine and its C library. A named Linux platform needs cargo-zigbuild and the target in Rust.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
mkdir -p "${1:?usage: build-binaries.sh FOLDER [PLATFORM]...}"
out=$(cd "$1" && pwd)
shift
cd "$ROOT"

# One command compiles the engine once, with the features of all three. The linker drops what each does not use.
CRATES=(--locked --package=roomcast --package=roomcast-nodejs --package=roomcast-python --features=roomcast/cli)
# Rust's own toolchain for musl makes no shared libraries without this.
SHARED="target.'cfg(target_env = \"musl\")'.rustflags = ['-Ctarget-feature=-crt-static']"
# The oldest glibc that Rust supports is 2.17.
GLIBC_MINOR=17
# As in the tags of `make-wheel.py`.
export MACOSX_DEPLOYMENT_TARGET=11.0

# `build PLATFORM OUTPUT COMMAND...`, where OUTPUT is the folder that this command of cargo fills in the target directory.
build() {
    local to=$out/$1 from=${CARGO_TARGET_DIR:-target}/$2 prefix=lib suffix=$LIBRARY module=_native.abi3.so program=roomcast
    if [[ $1 == win32-* ]]; then prefix='' suffix=dll module=_native.pyd program=roomcast.exe; fi
    cargo "${@:3}" --config "$SHARED" --profile published "${CRATES[@]}"
    rm -rf "$to"
    mkdir "$to"
    cp "$from/${prefix}roomcast_nodejs.$suffix" "$to/roomcast.node"
    cp "$from/${prefix}roomcast_python.$suffix" "$to/$module"
    cp "$from/$program" "$to"
    node -e 'import("./src/nodejs/licences.mjs").then(({ readLicences }) => console.log(readLicences(process.argv.slice(1))))' \
        -- "${CRATES[@]}" >"$to/THIRD-PARTY-LICENSES"
}

[ $# -gt 0 ] || build "$(host_platform)" published build

for platform; do
    cpu=x86_64
    [[ $platform != *arm64* ]] || cpu=aarch64
    case $platform in
    linux-x64 | linux-arm64)
        build "$platform" "$cpu-unknown-linux-gnu/published" zigbuild --target "$cpu-unknown-linux-gnu.2.$GLIBC_MINOR"
        needed=$(LC_ALL=C grep -ahoE 'GLIBC_2\.[0-9]+' "$out/$platform"/* | cut -d. -f2 | sort -n | tail -1)
        [ "$needed" -le $GLIBC_MINOR ] || fail "the binaries for $platform need glibc 2.$needed, and have to load with 2.$GLIBC_MINOR"
        ;;
    linux-x64-musl | linux-arm64-musl)
        build "$platform" "$cpu-unknown-linux-musl/published" zigbuild --target "$cpu-unknown-linux-musl"
        ;;
    *) fail "cannot cross-compile for $platform: expected linux-x64 or linux-arm64, with or without -musl" ;;
    esac
done
