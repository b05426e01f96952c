#!/usr/bin/env bash
# Plays the README's first examples and a worker's crash on the code paths of macOS and Windows, as far as Linux has switches for them.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"
"$SCRIPTS/prepare.sh" node
"$SCRIPTS/prepare.sh" python

project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cd "$project"
mkdir node_modules
ln -s "$ROOT/src/nodejs" node_modules/roomcast
ln -s "$ROOT"/src/nodejs/node_modules/socket.io{,-client} node_modules

cat >sitecustomize.py <<'END'
from roomcast import _native

# Windows inspects only the sockets that a web server names.
inspect = _native.listeners
_native.listeners = lambda among: inspect(among or [])
END
export PYTHONPATH=$project ROOMCAST_PASS_WEBSOCKETS=false NODE_CLUSTER_SCHED_POLICY=none
export NODE_OPTIONS="--import=$ROOT/src/nodejs/tests/fixtures/without-descriptors.mjs"

# Their firewalls drop the ICMP errors that show a closed port.
firewall='add table inet wall; add chain inet wall out { type filter hook output priority 0; }
    add rule inet wall out meta l4proto { icmp, ipv6-icmp } drop'
for example in server.mjs server.py; do
    # shellcheck disable=SC2016 # The inner shell expands them.
    unshare --map-root-user --net sh -ec 'PATH=$PATH:/usr/sbin; ip link set lo up; nft "$0"; exec "$@"' "$firewall" \
        node "$ROOT/cluster-tests/js/first-examples.mjs" "$example" "$VENV/bin/python" --crash
done
