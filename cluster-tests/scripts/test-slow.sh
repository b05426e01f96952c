#!/usr/bin/env bash
# `test-slow.sh [rust|nodejs|python]...` runs the slow tests in real time, without the quick ones and without the mixed clusters of
# `test-released.sh`. The default is all languages.
set -euo pipefail
export ROOMCAST_SLOW=1
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT"

[ $# -gt 0 ] || set -- rust nodejs python
status=0
for language; do
    case $language in
    rust)
        "$SCRIPTS/prepare.sh" integration
        cargo test --workspace --no-fail-fast --test real_time --test sources -- --ignored --skip _0_ || status=1
        ;;
    nodejs) "$SCRIPTS/test-node.sh" --only-slow || status=1 ;;
    python)
        TEST_RELEASES='' "$SCRIPTS/test-python.sh" --numprocesses=3 --dist=loadfile -m slow --ignore=test_mixed_releases.py || status=1
        ;;
    *)
        echo "there is no language $language; expected rust, nodejs or python" >&2
        exit 2
        ;;
    esac
done
exit "$status"
