#!/usr/bin/env bash
# `publish-npm.sh FOLDER` publishes the packages of `assemble-release.sh` on npm's registry, and skips those that an earlier run has published.
#
# The addons go first, and `roomcast` lists only names that exist. If npm refuses that of macOS or Windows, as it does for a new package without
# a trusted publisher, the others are still published, and the script fails at its end.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "${1:?usage: publish-npm.sh FOLDER}"

publish() {
    [ -n "$(npm view "$1@$VERSION" version 2>/dev/null)" ] || npm publish --access public "./$1"
}

refused=
for name in roomcast-*; do
    publish "$name" && continue
    [[ $name != roomcast-linux-* ]] || fail "npm has refused $name, so roomcast is not published"
    # Anybody could register a name that has no version yet. After any other failure, a second run completes the release.
    [ -n "$(npm view "$name" version 2>/dev/null)" ] || (cd roomcast && npm pkg delete "optionalDependencies.$name")
    refused+=" $name"
done
publish roomcast
[ -z "$refused" ] || fail "roomcast is published, but npm has refused:$refused. See \"Set up trusted publishing\" in docs/releasing.md"
