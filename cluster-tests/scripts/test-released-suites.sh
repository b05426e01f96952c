#!/usr/bin/env bash
# `test-released-suites.sh [COMMIT|newest|all [node|python [FILE]...]]` runs a release's own tests against today's packages, with the slow
# ones. The default is the newest release, both languages, and all files. `released-suites/left-out.txt` lists the tests that do not run.
# The tests are unchanged, except that `released-suites/moved.sed` updates the paths of private modules, and `libraries.sed` the calls of
# other libraries.
# For Python, the FILE `web` stands for the tests of the web servers, and `others` for the rest without the mixed clusters.
# Only `TEST_NIGHTLY=1` plays all seeds of the release, and its mixed clusters with still older ones.
set -euo pipefail
export ROOMCAST_SLOW=1
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "$ROOT"

COMMITS=("${PYTHON_RELEASES[@]#*=}")
SUPPORT=$ROOT/cluster-tests/released-suites
# The tests, and the programs and vectors that they run. Nothing else comes from a release, so its packages cannot be loaded by mistake.
FROM_RELEASE=(src/nodejs/tests src/python/tests README.md src/nodejs/README.md src/python/README.md docs examples/docker examples/python)
FROM_RELEASE+=(cluster-tests/contract examples/hello.rs examples/tutorial)
FROM_RELEASE+=(cluster-tests/presence-vectors.json cluster-tests/replay-vectors.json cluster-tests/command-vectors.json cluster-tests/vectors)

# Prints today's patches as the Markdown table that the READMEs of releases have.
table_of_patches() {
    python3 - <<'END'
import runpy

print("| class or module | wrapped | settings and hooks | in order to |\n|---|---|---|---|")
for path, row in runpy.run_path("src/python/roomcast/_patches/table.py")["TABLE"].items():
    print("|", " | ".join([path, ", ".join(row.wraps), ", ".join(row.sets), row.purpose]), "|")
END
}

# `make_tree COMMIT FOLDER` copies today's checkout with its built packages, and puts the release's tests in the place of today's.
make_tree() {
    mkdir "$2"
    {
        git ls-files --cached --others --exclude-standard | grep -vxFf <(git ls-files --deleted)
        printf '%s\n' src/nodejs/{dist,node_modules,roomcast.node} src/python/roomcast/_native.abi3.so
    } | tar -cf - -T - | tar -xf - -C "$2"
    (cd "$2" && rm -rf "${FROM_RELEASE[@]}")
    # shellcheck disable=SC2046 # One word for each path that the release has.
    git archive "$1" $(git ls-tree --name-only "$1" "${FROM_RELEASE[@]}") | tar -xf - -C "$2"
    # Tests compare this page with the package, and so would fail for every addition.
    cp docs/reference.md "$2/docs"
    # They take the functions that have options from a list of their own.
    grep -q serveByKey -r "$2/src/nodejs/tests" || sed -i '/^| .* | `serveByKey\./d' "$2/docs/reference.md"
    # The same holds for the table of Python's patches in the release's README.
    local patches='/^| class or module |/' table
    table=$(table_of_patches)
    sed -i -e "${patches}r /dev/stdin" -e "$patches,/^\$/d" "$2/src/python/README.md" <<<"$table"$'\n'
    # The release's commands have to download today's files.
    sed -i -E "\|/releases/download/| s/([v-])[0-9]+\.[0-9]+\.[0-9]+/\1$VERSION/g" "$2"/{,src/nodejs/,src/python/}README.md "$2"/docs/*.md
    find "$2"/{src/python/tests,cluster-tests} -name released -prune -o \( -path '*/python/tests/*.py' -o -path '*/contract/*.py' \
        -o -name sizes.json \) -exec sed -i -E -f "$SUPPORT/moved.sed" {} +
    find "$2"/src/{nodejs,python}/tests \( -name '*.test.mjs' -o -name 'test_*.py' \) -exec sed -i -E -f "$SUPPORT/libraries.sed" {} +
    # The tests of releases up to 0.10.0 import the API of TypeScript 5. The package itself is still built with today's compiler.
    if grep -rqE 'from "typescript";' "$2/src/nodejs/tests"; then
        mkdir "$2/src/nodejs/tests/node_modules"
        ln -s "$ROOT/cluster-tests/frameworks/node_modules/typescript5" "$2/src/nodejs/tests/node_modules/typescript"
    fi
    # A test compares the pinned versions with those that the package names.
    cp src/python/tests/{report.py,requirements*.txt} "$2/src/python/tests"
    for folder in target cluster-tests/{js,frameworks}/node_modules; do
        ln -s "$ROOT/$folder" "$2/$folder"
    done
    # The tests of packing ask git for the files and the commit.
    git -C "$2" init --quiet
    git -C "$2" add --all
    git -C "$2" -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message copy
}

# `entries COMMIT` checks the list, and prints the release's entries as FILE, TEST and KIND, separated by tabs.
entries() {
    awk -F ' [|] ' -v wanted="$1" -v known=" ${COMMITS[*]} " '
        /^(#|$)/ { next }
        NF != 4 || !index(known, " " $1 " ") || $4 !~ /^(private|corrected): ./ {
            print FILENAME ":" NR ": expected `COMMIT | FILE | TEST | private: NAME` or `... | corrected: RESULT`" >"/dev/stderr"
            exit 1
        }
        $1 == wanted { sub(/:.*/, "", $4); print $2 "\t" $3 "\t" $4 }' "$SUPPORT/left-out.txt"
}

# `run_language COMMIT LANGUAGE FILE...` runs tests in `TEST_TREE`. For each test that it leaves out, the runner appends the entry and the
# test's name to `LEFT_OUT_MATCHES`.
run_language() {
    local commit=$1 language=$2 files=() file distribution=loadfile
    shift 2
    # shellcheck disable=SC2046 # One word for each file.
    case $* in
    web) distribution=worksteal && set -- "${WEB_FILES[@]}" ;;
    others) set -- $(compgen -G "$TEST_TREE/src/python/tests/test_*.py" | cat - <(compgen -G "$TEST_TREE/cluster-tests/contract/test_*.py") | sort |
        grep -vFf <(printf '%s\n' "${WEB_FILES[@]}" test_mixed_releases.py)) ;;
    esac
    for file; do
        if [ "$language" = node ]; then files+=("$(basename "$file" .test.mjs).test.mjs"); else files+=("$(basename "${file%%::*}")"); fi
    done
    export LEFT_OUT=$work/entries LEFT_OUT_MATCHES=$work/matches
    # An entry for any other file than those of Node.js counts for Python, so none goes unchecked.
    awk -F '\t' -v language="$language" -v files=" ${files[*]} " \
        '($1 ~ /\.mjs$/) == (language == "node") && (files == "  " || index(files, " " $1 " "))' "$work/$commit.entries" >"$LEFT_OUT"
    : >"$LEFT_OUT_MATCHES"

    local began=$SECONDS result=passed options=(-p leave_out --numprocesses=3 "--dist=$distribution")
    export TEST_COMMAND="cluster-tests/scripts/test-released-suites.sh $commit $language"
    if [ "${TEST_NIGHTLY:-}" != 1 ]; then
        export REDIS_SEED=1 BATCH_SEED=1 BATCH_SEEDS=1 LAST_HOP_SEEDS=1-2 TEST_RELEASES=''
        options+=(--ignore=test_mixed_releases.py)
    fi
    if [ "$language" = node ]; then
        "$SCRIPTS/test-node.sh" "--import=$SUPPORT/leave-out.mjs" "${files[@]}" || result=FAILED
    else
        PYTHONPATH=$SUPPORT "$SCRIPTS/test-python.sh" "${options[@]}" "${files[@]}" || result=FAILED
    fi
    if cut -f 1-3 "$LEFT_OUT_MATCHES" | grep -vxFf - "$LEFT_OUT" | sed 's/^/this entry of left-out.txt matches no test: /' | grep .; then
        result=FAILED
    fi
    [ "$result" = passed ] || status=1
    results+=("$result  $commit $language in $((SECONDS - began)) s; left out: $(count private) for a private name, $(count corrected) for a corrected result")
}

count() {
    sort -u "$LEFT_OUT_MATCHES" | awk -F '\t' -v kind="$1" '$3 == kind { tests++ } END { print tests + 0 }'
}

case ${1:-newest} in
newest) releases=("${COMMITS[0]}") ;;
all) releases=("${COMMITS[@]}") ;;
*) releases=("$1") ;;
esac
languages=(node python)
if [[ " ${COMMITS[*]} " != *" ${releases[0]} "* || " ${languages[*]} " != *" ${2:-node} "* ]]; then
    echo "usage: test-released-suites.sh [COMMIT|newest|all [node|python [FILE]...]], where COMMIT is one of ${COMMITS[*]}" >&2
    exit 2
fi
[ $# -lt 2 ] || languages=("$2")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for commit in "${releases[@]}"; do
    entries "$commit" >"$work/$commit.entries"
done
for part in node python "packages cluster-tests/js" "packages cluster-tests/frameworks"; do
    # shellcheck disable=SC2086 # A part and its argument.
    "$SCRIPTS/prepare.sh" $part
done

results=()
status=0
for commit in "${releases[@]}"; do
    export TEST_TREE=$work/$commit
    make_tree "$commit" "$TEST_TREE"
    for language in "${languages[@]}"; do
        printf '\n--- the tests of %s for %s\n' "$commit" "$language"
        run_language "$commit" "$language" "${@:3}"
    done
done
printf '\n'
printf '%s\n' "${results[@]}"
exit "$status"
