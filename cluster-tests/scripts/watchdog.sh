#!/usr/bin/env bash
# Cargo starts programs through this script (see `.cargo/config.toml`). For a test binary, it keeps the log, and prints the duration of each
# file and the command that repeats each failed test.
#
# It also adds the timeout that Rust's test harness lacks. The harness only reports a test that has run for a minute. If that test runs for
# `HANG_SECONDS` more, this script names it, and ends the run.

# Only test binaries have a hash in their names.
[[ ${1##*/} =~ ^(.+)-[0-9a-f]{16}$ ]] || exec "$@"
suite=${BASH_REMATCH[1]}
[[ $suite != summary && " $* " != *" --bench "* && " $* " != *" --list "* ]] || exec "$@"
source "$(dirname "${BASH_SOURCE[0]}")/paths.sh"

# Only a test in real time takes about as long on a starved machine.
limit=1740
if [ "$suite" = real_time ]; then
    if [[ " $* " == *"ignored "* ]]; then limit=540; else limit=180; fi
fi
# A sweep has no bound, and with the other output formats, the end of a test does not show.
[[ -z ${ROOMCAST_SEED_COUNT:-}${ROOMCAST_CLIENTS:-}${ROOMCAST_SERVERS:-} && ! " $* " =~ \ (-q|--quiet|--format|--no-?capture) ]] || limit=999999
limit=${HANG_SECONDS:-$limit}

# The harness times its tests only with an unstable option. This value allows that option, and no feature of the compiler.
if RUSTC_BOOTSTRAP=0 "$1" -Zunstable-options --report-time --list >/dev/null 2>&1 && [[ " $* " != *" -Z"* ]]; then
    set -- env "RUSTC_BOOTSTRAP=${RUSTC_BOOTSTRAP:-0}" "$1" -Zunstable-options --report-time "${@:2}"
fi

repeat="cargo test --workspace --test $suite"
[[ $suite != roomcast* ]] || repeat="cargo test --workspace --lib"
repeat=$(repeating "$repeat")

kill_with_children() {
    kill -STOP "$1"
    for child in $(pgrep -P "$1"); do kill_with_children "$child"; done
    kill -KILL "$1"
}

# Ends the program, unless the test's file in `running` disappears in time.
await_test() {
    for ((waited = 0; waited < limit; waited++)); do
        sleep 1
        [ -e "$running/$1" ] || return
    done
    echo "test $1 ... FAILED: it hangs, and was ended after $((60 + limit)) s" >>"$running/.hung"
    kill_with_children "$program"
}

# `summarize STATUS FILE...` reads the results. Tests run side by side, so a file's duration is the sum for its tests.
summarize() {
    awk -v suite="$suite" -v repeat="$repeat" -v status="$1" '
        / FAILED/ { failures = failures "to repeat: " repeat " -- --include-ignored --exact " $2 "\n" }
        $NF ~ /^<.*s>$/ {
            file = $2
            if (!sub(/(::tests)?::[^:]*$/, "", file)) file = suite
            seconds[file] += substr($NF, 2)
        }
        END {
            for (file in seconds) if (seconds[file] >= 0.5) printf "%5.0f s  %s\n", seconds[file], file | "sort -n"
            close("sort -n")
            if (status != 0 && !failures) failures = "\nto repeat: " repeat "\n"
            printf "%s", failures
        }' "${@:2}"
}

# Copies the program's output. The first line is its process id, and the last one has its exit status.
watch() {
    running=$(mktemp -d) || exit
    trap 'rm -r "$running"' EXIT
    trap 'exit 130' INT TERM
    touch "$running"/.{results,hung}
    read -r program
    while IFS= read -r line; do
        name=${line#test }
        name=${name%% *}
        case $line in
        *"watchdog: exit status "*)
            printf '%s' "${line%watchdog: *}"
            cat "$running/.hung"
            summarize "${line##* }" "$running"/.{results,hung}
            exit "${line##* }"
            ;;
        "test $name has been running for over "*)
            : >"$running/$name"
            await_test "$name" </dev/null >/dev/null 2>&1 &
            ;;
        "test $name "*"... "*)
            [ ! -e "$running/$name" ] || rm "$running/$name"
            echo "$line" >>"$running/.results"
            ;;
        esac
        printf '%s\n' "$line"
    done
    exit 1
}

run_watched() {
    {
        sh -c 'echo $$ && exec "$@"' sh "$@"
        echo "watchdog: exit status $?"
    } | watch
}

run_suite "$suite" run_watched "$@"
