#!/usr/bin/env bash
# Builds a program for the benchmarks, and prints its path. The packages have the profile that users install.
#
#   prepare-bench.sh worker FEATURES   `cluster-tests/bench-worker`
#   prepare-bench.sh nodejs            the npm package, with the addon in the file `ADDON` if that is set
#   prepare-bench.sh python            an environment with the Python package or the file `WHEEL`, the web servers and the Redis client
#   prepare-bench.sh bun               Bun, from its npm package
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

case ${1:-} in
worker)
    # In a target folder shared with the workspace, the two builds would overwrite each other.
    target=${BUILT%/*}/bench-worker
    "${CARGO:-cargo}" build --release --locked --manifest-path cluster-tests/bench-worker/Cargo.toml --features "${2:-}" --target-dir "$target"
    echo "$target/release/bench-worker"
    ;;
nodejs)
    "$SCRIPTS/prepare.sh" packages src/nodejs >&2
    (cd src/nodejs && npm run --silent build) >&2
    if [ -n "${ADDON:-}" ]; then install "$ADDON" src/nodejs/roomcast.node; else (cd src/nodejs && npm run --silent addon published) >&2; fi
    echo "$ROOT/src/nodejs"
    ;;
python)
    # pip would keep an older wheel of the same version.
    python3 -m venv --clear target/python-bench
    target/python-bench/bin/pip install --quiet --disable-pip-version-check \
        --constraint src/python/tests/requirements.txt --constraint src/python/tests/requirements-slow.txt \
        "${WHEEL:-./src/python}" uvicorn websockets fastapi gunicorn gevent packaging redis hiredis >&2
    echo "$ROOT/target/python-bench/bin/python"
    ;;
bun)
    mkdir -p target/bun
    npm install --prefix target/bun --save-exact --no-audit --no-fund --loglevel=error bun@1.5.0 >&2
    echo "$ROOT/target/bun/node_modules/.bin/bun"
    ;;
*)
    sed -n '2,/^set/s/^# \{0,1\}//p' "$SCRIPTS/prepare-bench.sh" >&2
    exit 2
    ;;
esac
