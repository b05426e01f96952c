#!/usr/bin/env bash
# Builds the npm package, and runs `node --test` with the given options and files, by default with all files of this run. A file is a path,
# or a name like `replay`. A folder, like `replay/`, stands for its files of this run. An option takes its value after `=`. With `--only-slow`,
# it leaves out the files that have only quick tests.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"

# The files that need `ROOMCAST_SLOW=1`, unless they are named: those in a folder `slow`, and four of ESLint's `OLDER`, which are not moved.
SLOW_FILES='/slow/|^tests/(costs|crash|pack|rolling)\.test\.mjs$'

# Adds the files of this run that are in a folder.
add_folder() {
    local file
    for file in $(find "$1" -name '*.test.mjs' | sort); do
        # The part `update` of the full run has this one.
        [[ -z $is_only_slow || $file != */pages.test.mjs ]] || continue
        if [[ $file =~ $SLOW_FILES ]]; then
            [ "${ROOMCAST_SLOW:-}" != 1 ] || files+=("$file")
        elif [ -z "$is_only_slow" ] || grep -qE 'ROOMCAST_SLOW|/seeds.mjs' "$file"; then
            files+=("$file")
        fi
    done
}

# Adds the file with this name, in whichever folder, or else the folder.
add_named() {
    local count=${#files[@]} folder=tests/${1##*tests/} file
    if [[ $1 != */ ]]; then
        while read -r file; do files+=("$file"); done < <(find tests -name "$(basename "$1" .test.mjs).test.mjs")
    fi
    if [[ ${#files[@]} -eq $count && -d $folder ]]; then add_folder "${folder%/}"; fi
    if [ ${#files[@]} -eq "$count" ]; then
        echo "$1 selects no test file: name a file or a folder of src/nodejs/tests, and set ROOMCAST_SLOW=1 for a folder's slow files" >&2
        exit 2
    fi
}

# Most tests wait, so several files run at a time. The timeout ends a file that hangs, and the reporter names its test.
options=(--test-concurrency=4 "--test-reporter=$ROOT/src/nodejs/tests/support/reporter.mjs")
if [ "${ROOMCAST_SLOW:-}" = 1 ]; then options+=(--test-timeout=1200000); else options+=(--test-timeout=240000); fi
names=()
files=()
is_only_slow=
for argument; do
    case $argument in
    --only-slow) is_only_slow=1 ;;
    -*) options+=("$argument") ;;
    *) names+=("$argument") ;;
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

for name in "${names[@]:-tests/}"; do
    add_named "$name"
done

# The timeout ends only the test, and its servers would keep the file running. With this option, a file that has a hook but no test never
# ends, so a file without quick tests belongs in a folder `slow`.
options+=(--test-force-exit)

# With extra certificates, Node.js takes four times as long to start.
unset ROOMCAST_SECRET NODE_EXTRA_CA_CERTS
TEST_COMMAND=$(repeating "${TEST_COMMAND:-cluster-tests/scripts/test-node.sh}")
export TEST_COMMAND
CHAT=$BUILT/examples/chat run_suite nodejs node --test "${options[@]}" "${files[@]}"
