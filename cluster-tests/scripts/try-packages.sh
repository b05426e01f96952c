#!/usr/bin/env bash
# Builds the optimised npm package and wheel for this platform into `target/tried`, installs them outside the checkout, and runs the
# README's first examples with them. It also runs on macOS, and on Windows in Git Bash.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"
out=target/tried
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
rm -rf "$out"

python=python3 bin=bin
if [ "${OS:-}" = Windows_NT ]; then python=python bin=Scripts; fi
"$python" -m venv "$project/venv"
python=$project/venv/$bin/python
pip=("$python" -m pip install --quiet --disable-pip-version-check)

"$SCRIPTS/prepare.sh" packages src/nodejs
(cd src/nodejs && npm run --silent build && npm run --silent addon published && node pack.mjs "../../$out/npm")
"${pip[@]}" --constraint src/python/tests/requirements-slow.txt maturin
(cd src/python && "$project/venv/$bin/maturin" build --quiet --locked --profile published --out "../../$out/wheels")

# As users install them: from archives, with the newest dependencies that they allow.
cp src/python/tests/apps/installed.py "$project"
cd "$project"
echo '{}' >package.json
for folder in "$ROOT/$out"/npm/*; do
    npm pack --silent "$folder"
done
npm install --no-audit --no-fund --loglevel=error ./*.tgz socket.io socket.io-client
"${pip[@]}" "$ROOT/$out"/wheels/*.whl "uvicorn[standard]" requests

"$python" installed.py
npx roomcast --version
node "$ROOT/cluster-tests/js/first-examples.mjs" "$python"
