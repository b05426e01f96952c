# shellcheck shell=bash disable=SC2034
# What the scripts that make, try and attach a release's files share. They source this file. It also works on macOS, and in Git Bash.

source "$(dirname "${BASH_SOURCE[0]}")/../../cluster-tests/scripts/paths.sh"

VERSION=$(sed -n 's/^version = "\(.*\)".*/\1/p' "$ROOT/Cargo.toml")

PYTHON=python3
[ "${OS:-}" != Windows_NT ] || PYTHON=python

fail() {
    echo "$1" >&2
    exit 1
}

# `clean_up COMMAND...` runs a command whose failure must not fail the script. Windows, for one, cannot remove a file that is in use.
clean_up() {
    "$@" || echo "warning: the clean-up \`$*\` has failed" >&2
}

# Prints this machine's platform, as in the names of the files.
host_platform() {
    node -p 'const { platform, arch, report } = process;
        platform + "-" + arch + (platform === "linux" && !report.getReport().header.glibcVersionRuntime ? "-musl" : "")'
}

sha256() {
    if command -v shasum >/dev/null; then shasum -a 256 "$@"; else sha256sum "$@"; fi
}

# Writes FILE.sha256 beside a file. One list for the whole release would have to be replaced whenever a platform arrives.
write_checksum() {
    (cd "$(dirname "$1")" && sha256 "${1##*/}") >"$1.sha256"
}

# `block PAGE TEXT` prints the first code block of a page that has this text.
block() {
    awk -v text="$2" '
        { sub(/\r$/, "") }
        /^```/ { if (inside && index(code, text)) { found = 1; exit } inside = !inside; code = ""; next }
        { code = code $0 "\n" }
        END { if (!found) exit 1; printf "%s", code }' "$1" || fail "$1 has no code block with $2"
}
