#!/usr/bin/env bash
# `test-released.sh [VERSION]...` runs the mixed clusters with releases, by default with the newest one, or with `older` with all others.
# These tests have the version in their names, like `0_7_0`.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

versions=("${RELEASES[@]%=*}")
[ $# -gt 0 ] || set -- "${versions[0]}"
[ "$1" != older ] || set -- "${versions[@]:1}"

"$SCRIPTS/prepare.sh" integration
status=0
for version; do
    commit=$(printf '%s\n' "${RELEASES[@]}" | sed -n "s/^$version=//p")
    if [ -z "$commit" ]; then
        echo "there is no release $version; expected \`older\`, or one of ${versions[*]}" >&2
        exit 2
    fi
    "$SCRIPTS/prepare.sh" release "$commit"
    if ! cargo test --quiet --workspace --test real_time -- --ignored --list "_$version" | grep ': test$' >/dev/null; then
        echo "no test of the suite real_time has _$version in its name" >&2
        status=1
    fi
    run_suite "real_time-$version" cargo test --workspace --test real_time -- --ignored "_$version" || status=1
    if [[ " ${PYTHON_RELEASES[*]} " == *" $version="* ]]; then
        # These need only the packages of the quick tests.
        TEST_PYTHON=$VENV/bin/python TEST_RELEASES=$version=$commit ROOMCAST_SLOW=1 \
            "$SCRIPTS/test-python.sh" test_mixed_releases.py -k "$version" || status=1
    fi
done
exit "$status"
