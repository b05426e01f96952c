# shellcheck shell=bash
# Installs the tools of `run` and `full`, which source this file after `steps.sh`.

TOOLS=$PWD/target/tools
# The pinned tools come before those of the machine.
export PATH="$TOOLS/conda/bin:$PATH:$TOOLS/promtool/usr/bin:$TOOLS/nginx/usr/sbin"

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
        echo "missing: micromamba, which installs just, Kubernetes and other versions of Python" >&2
        return 1
    fi
    micromamba create --quiet --yes --prefix "$TOOLS/$1" --override-channels --channel conda-forge "${@:2}"
}

install_packages() {
    cargo fetch --locked --quiet
    install_pinned_tools
    just install
}

# A browser for the web pages, Node.js for the official client and the npm package, Redis for the tests that run alongside it,
# a C compiler for ring, and the tools that commands in the documentation use.
install_system_tools() {
    if missing cargo; then
        echo "missing: cargo; install Rust first" >&2
        return 1
    fi
    local packages=() tools=(node:nodejs npm curl python3 openssl ip:iproute2 nft:nftables ufw tcpdump ping:iputils-ping)
    tools+=(redis-server haproxy pgrep:procps cc:gcc)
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

install_kubernetes() {
    local packages=() tool
    for tool in containerd runc iptables conntrack /usr/lib/cni/bridge:containernetworking-plugins; do
        if missing "${tool%:*}"; then packages+=("${tool#*:}"); fi
    done
    install_debian ${packages[@]+"${packages[@]}"}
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
