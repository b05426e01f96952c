#!/usr/bin/env bash
# Tests `roomcast.sticky` with the newest NiceGUI and Chainlit in Chromium, inside a network namespace. The arguments are those of pytest.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
cd "$ROOT/cluster-tests/browsers"

python=$ROOT/target/python-browsers/bin/python
[ -x "$python" ] || python3 -m venv "$ROOT/target/python-browsers"
"$python" -m pip install --quiet --upgrade --requirement requirements.txt

export PYTHONPATH=$ROOT/src/python:$ROOT/src/python/tests
unset PYTHONDONTWRITEBYTECODE
isolated=(unshare --net --map-root-user sh -c 'ip link set lo up && exec "$@"' - "$python")
"$SCRIPTS/prepare.sh" python
run_suite browsers "${isolated[@]}" -m pytest -q -rfE --tb=short -p no:cacheprovider -p isolation --timeout=900 "$@"
