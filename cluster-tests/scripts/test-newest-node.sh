#!/usr/bin/env bash
# Runs the tests of the npm package on the newest Node.js and the newest dependencies that its `package.json` allows.
# A deprecation warning is an error, also in child processes. The arguments and variables are those of `test-node.sh`.
set -euo pipefail
export TEST_COMMAND="cluster-tests/scripts/test-newest-node.sh"
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

for part in node "packages cluster-tests/js" "packages cluster-tests/frameworks"; do
    # shellcheck disable=SC2086 # A part and its argument.
    "$SCRIPTS/prepare.sh" $part
done

# Node.js resolves packages relative to the importing file, so the tests run in a copy of the checkout.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export TEST_TREE=$work/checkout
mkdir "$TEST_TREE" "$work/runtime"
{
    git ls-files --cached --others --exclude-standard | grep -vxFf <(git ls-files --deleted)
    printf '%s\n' src/nodejs/{dist,roomcast.node}
} | tar -cf - -T - | tar -xf - -C "$TEST_TREE"
# The tests of the release scripts ask git for the files and the commit.
git -C "$TEST_TREE" init --quiet
git -C "$TEST_TREE" add --all
git -C "$TEST_TREE" -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message copy
for folder in target cluster-tests/{js,frameworks}/node_modules; do
    ln -s "$ROOT/$folder" "$TEST_TREE/$folder"
done

install=(npm install --no-audit --no-fund --loglevel=error)
cd "$TEST_TREE/src/nodejs"
rm package-lock.json
npm pkg set 'devDependencies[socket.io]=4' 'devDependencies[socket.io-client]=4'
# A new lock file would pass for the pinned one, with which tests compare the tables of tested versions.
"${install[@]}" --include=dev --no-package-lock

cd "$work/runtime"
# The package `node` fetches its binary in an install script, which npm 12 has to allow.
echo '{ "allowScripts": { "node": true } }' >package.json
"${install[@]}" node@latest

PATH=$work/runtime/node_modules/node/bin:$PATH
node --version
NODE_OPTIONS="${NODE_OPTIONS:-} --throw-deprecation" "$SCRIPTS/test-node.sh" "$@"
