# shellcheck shell=bash
# What `run`, `full` and the workflow share: steps with their times, the recipes of the justfile, and the installation of tools.

cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
set -euo pipefail

# A test runner handles Ctrl-C itself, and the shell would then go on with the next one.
trap 'exit 130' INT

# No test may be skipped here: a missing tool fails the test instead.
export ROOMCAST_REQUIRE_ALL=1
export CARGO_TERM_COLOR=never
export RUST_BACKTRACE=0
# A step that needs the slow tests says so itself.
unset ROOMCAST_SLOW TEST_NIGHTLY
# A variable that is left from debugging must not narrow a run.
unset ROOMCAST_SEED_COUNT TEST_TREE TEST_PYTHON PYTEST_ADDOPTS
for name in $(compgen -e); do
    [[ ! $name =~ _SEEDS?$ ]] || unset "$name"
done

TOOLS=$PWD/target/tools
# The pinned tools come before those of the machine.
export PATH="$TOOLS/conda/bin:$PATH:$TOOLS/promtool/usr/bin:$TOOLS/nginx/usr/sbin"

times=()

# `step NAME COMMAND...` runs a command, and records its time.
step() {
    local began=$SECONDS
    running=$1
    printf '\n=== %s (at %s s)\n' "$1" "$began"
    "${@:2}"
    times+=("$(printf '%6s s  %s' $((SECONDS - began)) "$1")")
    running=
}

print_times() {
    local status=$?
    printf '\n=== times\n'
    printf '%s\n' ${times[@]+"${times[@]}"} "$(printf '%6s s  since the start' "$SECONDS")"
    # After a signal, the status can be 0 although a step was running.
    if [ "$status" -eq 0 ] && [ -z "${running:-}" ]; then echo "=== passed"; else echo "=== FAILED: ${running:-see above}"; fi
}

# `recipe NAME ARGUMENT...` runs the indented line after a recipe's name in the justfile. This does not need `just` itself, and does not
# run the recipe's dependencies.
recipe() {
    local line
    line=$(awk -v head="^$1( [^:]*)?:" '$0 ~ head { if (getline > 0 && /^[ \t]/) { gsub(/^[ \t]+@?|\r$/, ""); print } }' justfile)
    if [ -z "$line" ]; then
        echo "the justfile has no recipe $1 of one line" >&2
        return 1
    fi
    bash -euo pipefail -c "$line" "$@"
}

# A step that is a recipe.
run() {
    step "$*" recipe "$@"
}

# A step with scenes on Kubernetes. Only a machine that cannot have a cluster leaves it out.
run_on_kubernetes() {
    local reason status=0
    reason=$(cluster-tests/kubernetes/cluster.sh possible 2>&1) || status=$?
    if [ "$status" -eq 77 ]; then
        step "kubernetes-e2e: LEFT OUT, this machine cannot have a cluster ($reason)" true
        # shellcheck disable=SC2034 # `full` reads it.
        has_left_out=1
    else
        step "kubernetes-e2e $*" cluster-tests/kubernetes/e2e.sh "$@"
    fi
}

# Builds a release's files for this machine in `target/tried`.
build_packages() {
    cluster-tests/scripts/build-binaries.sh target/tried/binaries
    cluster-tests/scripts/assemble-release.sh target/tried/binaries target/tried
}

missing() {
    ! command -v "$1" >/dev/null 2>&1
}

install_debian() {
    [ $# -gt 0 ] || return 0
    if missing apt-get || [ "$(id -u)" -ne 0 ]; then
        echo "missing: $*; install them (names as in Debian): this script does that with apt-get as root only" >&2
        return 1
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "$@" >/dev/null
}

# `install_conda NAME ARGUMENT...` creates an environment with packages from conda-forge.
install_conda() {
    if missing micromamba; then
        echo "missing: micromamba, which installs Kubernetes, actionlint and other versions of Python" >&2
        return 1
    fi
    micromamba create --quiet --yes --prefix "$TOOLS/$1" --override-channels --channel conda-forge "${@:2}"
}

install_packages() {
    cargo fetch --locked --quiet
    install_pinned_tools &
    local job=$!
    recipe install
    wait "$job"
}

# A browser for the web pages, Node.js for the official client and the npm package, Redis for the tests that run alongside it,
# a C compiler for ring, the tools that commands in the documentation use, and a container runtime.
install_system_tools() {
    if missing cargo; then
        echo "missing: cargo; install Rust first" >&2
        return 1
    fi
    local packages=() tools=(node:nodejs npm curl python3 openssl ip:iproute2 nft:nftables ufw tcpdump ping:iputils-ping)
    tools+=(redis-server haproxy pgrep:procps cc:gcc)
    if cluster-tests/kubernetes/cluster.sh possible 2>/dev/null; then
        tools+=(containerd runc iptables conntrack /usr/lib/cni/bridge:containernetworking-plugins)
    fi
    for tool in "${tools[@]}"; do
        if missing "${tool%:*}"; then packages+=("${tool#*:}"); fi
    done
    if missing cc; then packages+=(libc6-dev); fi
    if missing chromium && missing google-chrome; then packages+=(chromium); fi
    if ! python3 -c 'import ensurepip' 2>/dev/null; then packages+=(python3-venv); fi
    install_debian ${packages[@]+"${packages[@]}"}
    for component in rustfmt clippy; do
        cargo "${component/rustfmt/fmt}" --version >/dev/null 2>&1 || rustup component add "$component"
    done
    cargo --version
    node --version
    python3 --version
}

install_java() {
    local packages=()
    if missing javac; then packages+=(default-jdk-headless); fi
    if [ ! -f /usr/share/java/json-android.jar ]; then packages+=(libandroid-json-org-java); fi
    install_debian ${packages[@]+"${packages[@]}"}
}

install_pinned_tools() {
    if ! cmp -s .ci/conda.txt "$TOOLS/conda/installed"; then
        install_conda conda --file .ci/conda.txt
        cp .ci/conda.txt "$TOOLS/conda/installed"
    fi
    cluster-tests/scripts/prepare.sh venv tools/deny --require-hashes --requirement .ci/deny.txt
    ln -sf "$TOOLS/deny/bin/cargo-deny" "$TOOLS/conda/bin"
    # Before Debian 13, promtool is in the package of the Prometheus server.
    unpack_debian promtool promtool prometheus
    # The package `nginx-light` only depends on this one, which has the program.
    unpack_debian nginx nginx
}

# `unpack_debian PROGRAM PACKAGE...` gets a missing program from the first of these packages that the system offers. It is only unpacked,
# because an installation would start a server.
unpack_debian() {
    missing "$1" || return 0
    local package
    apt-get update -qq
    for package in "${@:2}"; do
        if [[ $(LC_ALL=C apt-cache policy "$package") == *"Candidate: "[0-9]* ]]; then
            rm -rf "${TOOLS:?}/$1"
            mkdir -p "$TOOLS/$1"
            (cd "$TOOLS/$1" && apt-get download -qq "$package" && dpkg -x "$package"_*.deb .)
            break
        fi
    done
    if missing "$1"; then
        echo "missing: $1, which apt-get has not found in the packages ${*:2}; install it" >&2
        return 1
    fi
}
