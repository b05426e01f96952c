#!/usr/bin/env bash
# `tree-id.sh [PATHSPEC]...` prints the name under which long runs record their results: the commit, and a hash of the uncommitted changes
# to these paths, including new files.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

commit=$(git rev-parse --short=12 HEAD)
# A second index leaves the user's staged changes alone.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export GIT_INDEX_FILE=$scratch/index
git read-tree HEAD
git add --all -- . "$@"
tree=$(git write-tree)
if [ "$tree" = "$(git rev-parse 'HEAD^{tree}')" ]; then echo "$commit"; else echo "$commit-${tree:0:8}"; fi
