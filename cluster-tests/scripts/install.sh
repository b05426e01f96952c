#!/usr/bin/env bash
# Installs all that the CI gate needs from the registries, in the pinned versions.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
prepare=$SCRIPTS/prepare.sh
pinned=(--constraint src/python/tests/requirements.txt --constraint src/python/tests/requirements-slow.txt)

(
    "$prepare" packages cluster-tests/js
    "$prepare" packages src/nodejs
    "$prepare" venv python-linters "${pinned[@]}" ruff mypy pytest
    "$prepare" manifest-tools
) &
"$prepare" requirements
"$prepare" site-tools
wait $!
