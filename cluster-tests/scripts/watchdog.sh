#!/bin/sh
# Cargo starts programs through this script (see `.cargo/config.toml`), because Rust's test harness has no timeout. The harness only reports
# a test that has run for a minute. If that test runs for `HANG_SECONDS` more, this script names it, and ends the run.

# Identifies the run of cargo, for the list of skipped tests.
export TEST_RUN=$PPID

# Only test binaries have a hash in their names.
suite=$(printf '%s\n' "${1##*/}" | sed -n 's/-[0-9a-f]\{16\}$//p')
[ -n "$suite" ] || exec "$@"
# Benchmarks, output without the names of tests, and sweeps, which have no bound.
for argument; do
    case $argument in --bench | --list | --nocapture | --no-capture | -q | --quiet | --format*) exec "$@" ;; esac
done
[ -z "${ROOMCAST_SEED_COUNT:-}${ROOMCAST_CLIENTS:-}${ROOMCAST_SERVERS:-}" ] || exec "$@"

limit=180
[ "${ROOMCAST_SLOW:-}" != 1 ] || limit=540
case $suite in
# The first build is as slow as the machine and its network.
build) limit=1740 ;;
# Each of its tests is a whole run of `node --test` or pytest, which end their own tests sooner.
packages) if [ "${ROOMCAST_SLOW:-}" = 1 ]; then limit=10800; else limit=900; fi ;;
esac
limit=${HANG_SECONDS:-$limit}
# The harness sees a pipe instead of the terminal.
case " $* " in *" --color"*) ;; *) [ ! -t 1 ] || set -- "$@" --color=always ;; esac

kill_with_children() {
    kill -STOP "$1"
    for child in $(pgrep -P "$1"); do kill_with_children "$child"; done
    kill -KILL "$1"
}

# Ends the program, unless the test's file in `running` disappears in time.
await_test() {
    waited=0
    while [ -e "$running/$1" ] && [ "$waited" -lt "$limit" ]; do
        sleep 1
        waited=$((waited + 1))
    done
    [ -e "$running/$1" ] || return
    echo "test $1 ... FAILED: it hangs, and was ended after $((60 + limit)) s" >>"$running/.hung"
    kill_with_children "$program"
}

# Copies the program's output. The first line is its process id, and the last one has its exit status.
watch() {
    running=$(mktemp -d) || exit
    trap 'rm -r "$running"' EXIT
    trap 'exit 130' INT TERM
    read -r program
    while IFS= read -r line; do
        name=${line#test }
        name=${name%% *}
        case $line in
        *"watchdog: exit status "*)
            printf '%s' "${line%watchdog: *}"
            [ ! -e "$running/.hung" ] || cat "$running/.hung"
            exit "${line##* }"
            ;;
        "test $name has been running for over "*)
            : >"$running/$name"
            await_test "$name" </dev/null >/dev/null 2>&1 &
            ;;
        "test $name "*"... "*) [ ! -e "$running/$name" ] || rm "$running/$name" ;;
        esac
        printf '%s\n' "$line"
    done
    exit 1
}

{
    sh -c 'echo $$ && exec "$@"' sh "$@"
    echo "watchdog: exit status $?"
} | watch
