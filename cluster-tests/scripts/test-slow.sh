#!/usr/bin/env bash
# `test-slow.sh [rust|nodejs|python|web]...` runs the slow tests in real time, without the quick ones and without the mixed clusters of
# `test-released.sh`. `web` has the tests of Python's web servers. The default is all four.
set -euo pipefail
export ROOMCAST_SLOW=1
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

[ $# -gt 0 ] || set -- rust nodejs python web
status=0
for language; do
    case $language in
    rust)
        "$SCRIPTS/prepare.sh" integration
        run_suite rust timed cargo test --workspace --no-fail-fast --test real_time --test sources -- --ignored --skip newest_release || status=1
        ;;
    nodejs) "$SCRIPTS/test-node.sh" --only-slow || status=1 ;;
    python | web)
        files=(--dist=loadfile "${WEB_FILES[@]/#/--ignore=}")
        # One of these files would outlast all others.
        [ "$language" = python ] || files=(--dist=worksteal "${WEB_FILES[@]}")
        "$SCRIPTS/test-python.sh" --numprocesses=3 -m slow "${files[@]}" || status=1
        ;;
    *)
        echo "there is no language $language; expected rust, nodejs, python or web" >&2
        exit 2
        ;;
    esac
done
exit "$status"
