#!/usr/bin/env bash
# Tests the npm package with the newest Node.js, and the newest dependencies that its `package.json` allows. The other tests run with the
# Node.js of the system, which is older in most places, and with the packages of the lock file.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
"$SCRIPTS/prepare.sh" node
folder=$ROOT/target/newest-packages
rm -rf "$folder"
mkdir -p "$folder"
# Node.js resolves packages relative to the importing file.
cp -r "$ROOT"/src/nodejs/{package.json,dist,tests,roomcast.node} "$folder"
cd "$folder"
# The package `node` fetches its binary in an install script, which npm 12 has to allow.
npm pkg set --json allowScripts.node=true
npm install --no-audit --no-fund --no-package-lock --loglevel=error node@latest socket.io@4 socket.io-client@4

node=node_modules/node/bin/node
"$node" --version
unset ROOMCAST_SECRET NODE_EXTRA_CA_CERTS
"$node" --test --test-concurrency=4 --test-timeout=480000 --test-force-exit \
    tests/{adapter,arrives,forwarding,forwarding-load-balancer,parser-limits,recovery,several}.test.mjs
