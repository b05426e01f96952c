#!/usr/bin/env bash
# `attach-release.sh FOLDER` attaches the files of `assemble-release.sh` to the GitHub release of this version, with `gh`. It creates the
# release if necessary, and completes an interrupted run.
#
# It never replaces a file: users' lock files have its hash, and a second build may have other bytes.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
compgen -G "${1:?usage: attach-release.sh FOLDER}/*.sha256" >/dev/null || fail "there are no files with checksums in $1"
folder=$(cd "$1" && pwd)
(cd "$folder" && sha256 -c ./*.sha256)
cd "$ROOT"
tag=v$VERSION
scratch=$(mktemp -d)
trap 'clean_up rm -rf "$scratch"' EXIT

# A new release is a draft until it has its first files.
gh release view "$tag" >/dev/null 2>&1 ||
    gh release create "$tag" --draft --verify-tag --title "roomcast $VERSION" \
        --notes "docs/install.md says how to install these files, and CHANGELOG.md lists the changes."
attached=$(gh release view "$tag" --json assets --jq '.assets[] | select(.state == "uploaded") | .name')

is_attached() {
    grep -qxF "$1" <<<"$attached"
}

# Only for a file that is not attached. The flag removes what an interrupted upload has left under its name.
upload() {
    gh release upload "$tag" "$1" --clobber
}

commit=$(git rev-parse HEAD)
if is_attached COMMIT; then
    gh release download "$tag" --pattern COMMIT --dir "$scratch"
    [ "$(cat "$scratch/COMMIT")" = "$commit" ] ||
        fail "the release $tag has files of the commit $(cat "$scratch/COMMIT"), not of $commit: release this commit as a new version"
else
    echo "$commit" >"$scratch/COMMIT"
    upload "$scratch/COMMIT"
fi

for checksum in "$folder"/*.sha256; do
    name=$(basename "$checksum" .sha256)
    if ! is_attached "$name"; then
        ! is_attached "$name.sha256" || fail "$name was deleted from the release, and lock files may have its hash: release a new version"
        upload "$folder/$name"
        upload "$checksum"
    elif ! is_attached "$name.sha256"; then
        gh release download "$tag" --pattern "$name" --dir "$scratch"
        write_checksum "$scratch/$name"
        upload "$scratch/$name.sha256"
    else
        echo "$name is already attached, and stays"
    fi
done
gh release edit "$tag" --draft=false
