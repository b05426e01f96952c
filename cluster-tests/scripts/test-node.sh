#!/usr/bin/env bash
# Builds the npm package, and runs `node --test` with the given options and files, by default with all files of this run. A file is a path,
# or a name like `replay`. An option takes its value after `=`. With `--only-slow`, it leaves out the files that have only quick tests.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"

# The files that need `ROOMCAST_SLOW=1`, unless they are named: long variants of what other files test, and those that pack or install.
SLOW_FILES=" alongside-start alongside-timeouts batches-differential build-tools client-backlog costs crash emitters-differential \
forwarding-frameworks forwarding-load-balancer forwarding-pipes-all forwarding-stalled-client frameworks frameworks-next \
frameworks-nuxt hang-up install internals-uses kicks-stalled manual pack pages production-libraries release-scripts replaced \
replay-guarantees replay-storm rolling socket-ids testing-domains two-clusters-workers "

# Most tests wait, so several files run at a time. The timeout ends a file that hangs, and the reporter names its test.
options=(--test-concurrency=4 "--test-reporter=$ROOT/src/nodejs/tests/reporter.mjs")
if [ "${ROOMCAST_SLOW:-}" = 1 ]; then options+=(--test-timeout=1200000); else options+=(--test-timeout=240000); fi
files=()
is_only_slow=
for argument; do
    case $argument in
    --only-slow) is_only_slow=1 ;;
    -*) options+=("$argument") ;;
    *) files+=("tests/$(basename "$argument" .test.mjs).test.mjs") ;;
    esac
done

"$SCRIPTS/prepare.sh" programs
"$SCRIPTS/prepare.sh" node
if [ "${ROOMCAST_SLOW:-}" = 1 ]; then
    "$SCRIPTS/prepare.sh" packages cluster-tests/frameworks
    # An install with `--prefix` would look for this file there, and so lose the machine's proxy and certificates.
    npm_config_globalconfig=$(npm config get globalconfig)
    export npm_config_globalconfig
fi
cd "$TEST_TREE/src/nodejs"

if [ ${#files[@]} -eq 0 ]; then
    for file in tests/*.test.mjs; do
        # The part `update` of the full run has this one.
        [[ -z $is_only_slow || $file != tests/pages.test.mjs ]] || continue
        if [[ $SLOW_FILES == *" $(basename "$file" .test.mjs) "* ]]; then
            [ "${ROOMCAST_SLOW:-}" != 1 ] || files+=("$file")
        elif [ -z "$is_only_slow" ] || grep -qE 'ROOMCAST_SLOW|/seeds.mjs' "$file"; then
            files+=("$file")
        fi
    done
fi

# From version 24 on, the timeout ends only the test, and its servers would keep the file running. Before, this option can lose failures.
# With the option, version 26 never ends a file that has a hook but no test, so a file without quick tests belongs in `SLOW_FILES`.
[ "$(node -p 'parseInt(process.versions.node)')" -lt 24 ] || options+=(--test-force-exit)

# With extra certificates, Node.js takes four times as long to start.
unset ROOMCAST_SECRET NODE_EXTRA_CA_CERTS
TEST_COMMAND=$(repeating "${TEST_COMMAND:-cluster-tests/scripts/test-node.sh}")
export TEST_COMMAND
CHAT=$BUILT/examples/chat run_suite nodejs node --test "${options[@]}" "${files[@]}"
