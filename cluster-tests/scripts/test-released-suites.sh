#!/usr/bin/env bash
# `test-released-suites.sh [node|python [FILE]...]` runs the newest release's own tests against today's packages, with the slow ones, but
# with few seeds and without its mixed clusters. The default is both languages, and all files. `released-suites/left-out.txt` lists the
# tests that do not run. The tests are unchanged, except that `released-suites/moved.sed` updates the paths of private modules,
# `libraries.sed` the calls of other libraries, and `details.sed` single lines that have changed on purpose.
# For Python, the FILE `web` stands for the tests of the web servers, and `others` for the rest.
set -euo pipefail
export ROOMCAST_SLOW=1
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "$ROOT"

SUPPORT=$ROOT/cluster-tests/released-suites
# The tests, and the programs and vectors that they run. Nothing else comes from the release, so its packages cannot be loaded by mistake.
FROM_RELEASE=(src/nodejs/tests src/python/tests README.md src/nodejs/README.md src/python/README.md docs examples/docker examples/python)
FROM_RELEASE+=(cluster-tests/{contract,vectors} examples/hello.rs examples/tutorial)

# `make_tree FOLDER` copies today's checkout with its built packages, and puts the release's tests in the place of today's.
make_tree() {
    mkdir "$1"
    {
        git ls-files --cached --others --exclude-standard | grep -vxFf <(git ls-files --deleted)
        printf '%s\n' src/nodejs/{dist,node_modules,roomcast.node} src/python/roomcast/_native.abi3.so
    } | tar -cf - -T - | tar -xf - -C "$1"
    (cd "$1" && rm -rf "${FROM_RELEASE[@]}")
    git archive "$RELEASE" "${FROM_RELEASE[@]}" | tar -xf - -C "$1"
    # Tests compare this page with the package, and so would fail for every addition.
    cp docs/reference.md "$1/docs"
    # The release's commands have to download today's files.
    sed -i -E "\|/releases/download/| s/([v-])[0-9]+\.[0-9]+\.[0-9]+/\1$VERSION/g" "$1"/{,src/nodejs/,src/python/}README.md "$1"/docs/*.md
    find "$1"/{src/python/tests,cluster-tests} -name released -prune -o \( -path '*/python/tests/*.py' -o -path '*/contract/*.py' \
        -o -name sizes.json \) -exec sed -i -E -f "$SUPPORT/moved.sed" {} +
    find "$1"/{src/{nodejs,python}/tests,cluster-tests/contract} \( -name '*.mjs' -o -name types.ts -o -name api.txt -o -name 'test_*.py' \
        -o -name tutorial_reader.py \) -exec sed -i -E -f "$SUPPORT/libraries.sed" -f "$SUPPORT/details.sed" {} +
    # The tests of 0.10.0 import the API of TypeScript 5. The package itself is still built with today's compiler.
    mkdir "$1/src/nodejs/tests/node_modules"
    ln -s "$ROOT/cluster-tests/frameworks/node_modules/typescript5" "$1/src/nodejs/tests/node_modules/typescript"
    # A test compares the pinned versions with those that the package names.
    cp src/python/tests/{report.py,requirements*.txt} "$1/src/python/tests"
    for folder in target cluster-tests/{js,frameworks}/node_modules; do
        ln -s "$ROOT/$folder" "$1/$folder"
    done
    # The tests of packing ask git for the files and the commit.
    git -C "$1" init --quiet
    git -C "$1" add --all
    git -C "$1" -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message copy
}

# Checks the list, and prints its entries as FILE, TEST and KIND, separated by tabs.
entries() {
    awk -F ' [|] ' '
        /^(#|$)/ { next }
        NF != 3 || $3 !~ /^(private|corrected|unsupported): ./ {
            print FILENAME ":" NR ": expected `FILE | TEST | KIND: TEXT`, with the KIND private, corrected or unsupported" >"/dev/stderr"
            exit 1
        }
        { sub(/:.*/, "", $3); print $1 "\t" $2 "\t" $3 }' "$SUPPORT/left-out.txt"
}

# `run_language LANGUAGE FILE...` runs tests in `TEST_TREE`. For each test that it leaves out, the runner appends the entry and the
# test's name to `LEFT_OUT_MATCHES`.
run_language() {
    local language=$1 files=() file distribution=loadfile
    shift
    # shellcheck disable=SC2046 # One word for each file.
    case $* in
    web) distribution=worksteal && set -- "${WEB_FILES[@]}" ;;
    others) set -- $(compgen -G "$TEST_TREE/src/python/tests/test_*.py" | cat - <(compgen -G "$TEST_TREE/cluster-tests/contract/test_*.py") | sort |
        grep -vFf <(printf '%s\n' "${WEB_FILES[@]}" test_mixed_release)) ;;
    esac
    for file; do
        if [ "$language" = node ]; then files+=("$(basename "$file" .test.mjs).test.mjs"); else files+=("$(basename "${file%%::*}")"); fi
    done
    export LEFT_OUT=$work/entries LEFT_OUT_MATCHES=$work/matches
    # An entry for any other file than those of Node.js counts for Python, so none goes unchecked.
    awk -F '\t' -v language="$language" -v files=" ${files[*]} " \
        '($1 ~ /\.mjs$/) == (language == "node") && (files == "  " || index(files, " " $1 " "))' "$work/all-entries" >"$LEFT_OUT"
    : >"$LEFT_OUT_MATCHES"

    local began=$SECONDS result=passed options=(-p leave_out --numprocesses=3 "--dist=$distribution")
    export TEST_COMMAND="cluster-tests/scripts/test-released-suites.sh $language"
    export REDIS_SEED=1 BATCH_SEED=1 BATCH_SEEDS=1 LAST_HOP_SEEDS=1-2
    if [ "$language" = node ]; then
        "$SCRIPTS/test-node.sh" "--import=$SUPPORT/leave-out.mjs" "${files[@]}" || result=FAILED
    else
        PYTHONPATH=$SUPPORT "$SCRIPTS/test-python.sh" "${options[@]}" "${files[@]}" || result=FAILED
    fi
    if cut -f 1-3 "$LEFT_OUT_MATCHES" | grep -vxFf - "$LEFT_OUT" | sed 's/^/this entry of left-out.txt matches no test: /' | grep .; then
        result=FAILED
    fi
    [ "$result" = passed ] || status=1
    results+=("$result  $language in $((SECONDS - began)) s; left out: $(count private) private, $(count corrected) corrected, $(count unsupported) unsupported")
}

count() {
    sort -u "$LEFT_OUT_MATCHES" | awk -F '\t' -v kind="$1" '$3 == kind { tests++ } END { print tests + 0 }'
}

languages=(node python)
if [[ " ${languages[*]} " != *" ${1:-node} "* ]]; then
    echo "usage: test-released-suites.sh [node|python [FILE]...]" >&2
    exit 2
fi
[ $# -eq 0 ] || languages=("$1")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
entries >"$work/all-entries"
for part in node python "packages cluster-tests/js" "packages cluster-tests/frameworks"; do
    # shellcheck disable=SC2086 # A part and its argument.
    "$SCRIPTS/prepare.sh" $part
done

results=()
status=0
export TEST_TREE=$work/tree
make_tree "$TEST_TREE"
for language in "${languages[@]}"; do
    printf '\n--- the tests of %s for %s\n' "$RELEASE" "$language"
    run_language "$language" "${@:2}"
done
printf '\n'
printf '%s\n' "${results[@]}"
exit "$status"
