#!/usr/bin/env bash
# `check-tag.sh TAG URL` fails unless a release with this tag, in the repository at this URL, is the one that the manual installs.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
[ $# -eq 2 ] || fail "usage: check-tag.sh TAG URL"
cd "$ROOT"

[ "$1" = "v$VERSION" ] || fail "the tag is $1, but Cargo.toml has the version $VERSION: change the version, or tag v$VERSION"
grep -qF "\"version\": \"$VERSION\"" src/nodejs/package.json || fail "src/nodejs/package.json needs the version $VERSION of Cargo.toml"
# GitHub ignores the case of names.
grep -qsiF "$2/releases/download/$1/" docs/install.md ||
    fail "the manual does not install $1 from $2: run \`just set-repository $2\`, commit, and tag that commit"
