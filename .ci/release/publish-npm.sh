#!/usr/bin/env bash
# `publish-npm.sh FOLDER` publishes the packages of `assemble-release.sh` on npm's registry, and skips those that an earlier run has published.
#
# The addons go first, and `roomcast` lists only names that its maintainers own. If npm refuses that of macOS or Windows, as it does for a new
# package without a trusted publisher, the others are still published, and the script fails at its end.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "${1:?usage: publish-npm.sh FOLDER}"

owners() {
    npm owner ls "$1" 2>/dev/null | cut -d ' ' -f 1
}

# A maintainer who publishes by hand is logged in. The workflow is not, but `roomcast` exists by then.
maintainers=$(npm whoami 2>/dev/null || owners roomcast || true)

exists() {
    [ -n "$(npm view "$1" version 2>/dev/null)" ]
}

is_foreign() {
    [ -n "$maintainers" ] && exists "$1" && ! grep -qxF "$maintainers" <<<"$(owners "$1")"
}

publish() {
    if is_foreign "$1"; then
        echo "$1 belongs to somebody else on npm" >&2
        return 1
    fi
    exists "$1@$VERSION" || npm publish --access public "./$1"
}

refused=
for name in roomcast-*; do
    publish "$name" && continue
    [[ $name != roomcast-linux-* ]] || fail "npm has refused $name, so roomcast is not published"
    # Anybody could register a name that has no version yet. After any other failure, a second run completes the release.
    if ! exists "$name" || is_foreign "$name"; then
        (cd roomcast && npm pkg delete "optionalDependencies.$name")
    fi
    refused+=" $name"
done
publish roomcast
[ -z "$refused" ] || fail "roomcast is published, but npm has refused:$refused. See \"Set up trusted publishing\" in docs/releasing.md"
