# The recipes that CI runs have one line each. `.ci/steps.sh` reads them from this file, so local runs and CI use the same commands.

# For "$@" in recipes. The version of just in Ubuntu 24.04 does not support this as a per-recipe attribute.
set positional-arguments

# Lists the recipes.
default:
    @just --list --unsorted

# Formats Rust, JavaScript and TypeScript; needs the recipe `install`.
fmt:
    cargo fmt --all && node cluster-tests/js/format.mjs --write

# Checks the formatting of Rust.
fmt-check:
    cargo fmt --all --check

# Runs Clippy on all targets with all features; warnings are errors.
clippy:
    cargo clippy --workspace --locked --all-targets --test real_time --all-features -- -D warnings

# Checks that the engine builds without the adapters and without warnings.
check-bare:
    cargo clippy -p roomcast --lib --no-default-features -- -D warnings

# Builds the site in `target/site`: the manual, and an API reference for each language. Warnings and broken links are errors.
docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features && cluster-tests/scripts/site.sh

# Installs the pinned npm and Python packages for the linters, the site and the tests. The last two also install theirs on demand.
install:
    cluster-tests/scripts/install.sh
alias client := install

# Installs the frameworks and build tools for the slow tests of `docs/frameworks.md`.
frameworks:
    cluster-tests/scripts/prepare.sh packages cluster-tests/frameworks

# Checks that the libraries compile with the newest crates that `Cargo.toml` allows, as new projects would resolve them. Then runs
# the tests that depend on the internals of socketioxide.
newest-crates:
    mkdir -p target/newest-crates && cp Cargo.toml Cargo.lock target/newest-crates && ln -sfn "$PWD"/src "$PWD"/examples "$PWD"/cluster-tests target/newest-crates && cd target/newest-crates && cargo update && cargo check --workspace --lib --all-features && cargo test -p roomcast-testing --test real_time -- last_hop:: upstream:: serve::

# Runs Prettier and ESLint on new JavaScript and TypeScript, and type-checks the npm package and new dashboard scripts; needs the recipe `install`.
lint:
    node cluster-tests/js/format.mjs --check && cluster-tests/js/node_modules/.bin/eslint --config cluster-tests/js/eslint.config.mjs . && for project in src/nodejs cluster-tests/js; do src/nodejs/node_modules/.bin/tsc --noEmit --project $project || exit; done

# Runs ruff on all Python, and mypy in strict mode on the package; needs the recipe `install`.
lint-python:
    PATH="$PWD/target/python-linters/bin:$PATH" && ruff check && ruff format --check && cd src/python && mypy

# Checks the workflows and the scripts of CI; needs actionlint and ShellCheck.
lint-scripts:
    actionlint && shellcheck --external-sources --source-path=SCRIPTDIR .ci/run .ci/full .ci/*.sh cluster-tests/scripts/*.sh

# Runs the tests that need only Rust.
test:
    cargo test --workspace

# Runs the quick tests of both packages, and those in real time. A test that lacks a tool is skipped, unless ROOMCAST_REQUIRE_ALL=1.
test-integration:
    cluster-tests/scripts/test-integration.sh

# Runs the slow tests in real time; `just test-slow python` for one of rust, nodejs, python and web.
test-slow *LANGUAGES:
    cluster-tests/scripts/test-slow.sh "$@"

# Runs the slow simulated tests, except the grid.
test-simulation:
    cargo test --workspace --test simulated -- --ignored --skip no_pair_of_faults

# Builds the npm package, and runs `node --test`; `just test-node replay` for one file.
test-node *ARGUMENTS:
    cluster-tests/scripts/test-node.sh "$@"

# Builds the Python package, and runs pytest; `just test-python test_replay.py -k crash` for some tests.
test-python *ARGUMENTS:
    cluster-tests/scripts/test-python.sh "$@"

# Compiles the Java client's `KeepUp.java`, and plays the replay vectors against it; needs a JDK, and org.json from Debian or as an argument.
test-java *JARS:
    cluster-tests/scripts/test-java.sh "$@"

# Tests mixed clusters with the newest release in all three languages; `just test-released 0_4_0` or `older` for others.
test-released *VERSIONS:
    cluster-tests/scripts/test-released.sh "$@"

# Runs the Node.js and Python tests of the newest release against today's packages; `just test-released-suites 1898295 node replay` for one file.
test-released-suites *ARGUMENTS:
    cluster-tests/scripts/test-released-suites.sh "$@"

# Tests the npm package with the newest Node.js and the newest dependencies.
test-newest-node *ARGUMENTS:
    cluster-tests/scripts/test-newest-node.sh "$@"

# Builds a release's files for this machine in `target/tried`.
build-packages:
    cluster-tests/scripts/build-binaries.sh target/tried/binaries && cluster-tests/scripts/assemble-release.sh target/tried/binaries target/tried

# Installs these files by URL without Rust, and runs the README's first examples.
try-packages: build-packages
    cluster-tests/scripts/try-packages.sh target/tried/files

# Tests that wheel with an interpreter, and with `pinned` or `newest` libraries: `just test-wheel python3.10 pinned`.
test-wheel PYTHON VERSIONS *ARGUMENTS:
    cluster-tests/scripts/test-wheel.sh "$@"

# Checks that the crate, its test kit and both bindings compile for macOS and Windows; needs rustup.
check-platforms:
    cluster-tests/scripts/check-platforms.sh

# Plays the README's examples and a crash with the Linux-only code paths off.
test-other-systems:
    cluster-tests/scripts/test-other-systems.sh

# Benchmarks server-to-server messaging against Redis, NATS and raw QUIC. `--help` lists the options of this and the next four recipes.
bench-server-to-server *OPTIONS:
    cargo bench -p roomcast-testing --bench server_to_server -- "$@"
alias bench-peers := bench-server-to-server

# Benchmarks messaging in small rooms against the Redis adapters, in all three languages; `--case Rust`, `--quick`.
bench-clients *OPTIONS:
    cargo bench -p roomcast-testing --bench clients -- "$@"

# Benchmarks three servers with up to 5,000 default clients each against the Redis adapters, in all three languages; `--clients 500,5000`, `--case Rust`.
bench-many-clients *OPTIONS:
    cargo bench -p roomcast-testing --bench many_clients -- "$@"

# Runs the Python cases of the last two recipes; `just bench-python 1 --case uvicorn` for one round with one web server.
bench-python *OPTIONS:
    cargo bench -p roomcast-testing --bench clients --bench many_clients -- --case Python "$@"

# Measures message rates and latency in rooms of up to 900 default clients, against the Redis adapters and bare Bun, in all three languages; `--case plain --no-search`, `--rate 1000`.
bench-busy-rooms *OPTIONS:
    cargo bench -p roomcast-testing --bench busy_rooms -- "$@"

# Measures a job's burst, `rejoin` in a loop and messages to many rooms at a usual size and at ten times that; `--case Python --rounds 1`.
bench-growth *OPTIONS:
    cluster-tests/scripts/prepare-bench.sh nodejs
    node cluster-tests/js/growth/main.mjs "$@"

# Measures whether a server's memory levels off under churn, and at rest; `just bench-soak --language python --minutes 20`. Needs the recipe `install`.
bench-soak *OPTIONS:
    cluster-tests/scripts/prepare-bench.sh nodejs
    node cluster-tests/js/soak/main.mjs "$@"

# Measures how a simulated cluster's overhead grows with its size; `just bench-scale 3 10` for other sizes.
bench-scale *OPTIONS:
    cargo bench -p roomcast-testing --bench scale -- {{OPTIONS}}

# Measures the cost of presence in the simulation; `just bench-presence 3` for another size.
bench-presence *OPTIONS:
    cargo bench -p roomcast-testing --bench presence -- {{OPTIONS}}

# Lints and tests the worker of the comparison benchmarks, without its optional clients for NATS and Zenoh.
check-bench-worker:
    cd cluster-tests/bench-worker && cargo fmt --check && cargo clippy --locked --all-targets --features clients -- -D warnings && cargo test --locked --features clients

# Runs three servers in one process, each with a chat page.
chat:
    cargo run --example chat

# Tests Node.js servers alongside an old cluster, including the Postgres and MongoDB (replica set) adapters. Both databases must be running:
# `just alongside postgres://postgres@127.0.0.1 mongodb://127.0.0.1`. CI tests only the other adapters.
alongside POSTGRES MONGO:
    cd src/nodejs && npm install --no-save --no-audit --no-fund @socket.io/postgres-adapter pg @socket.io/mongo-adapter mongodb && POSTGRES={{POSTGRES}} MONGO={{MONGO}} node --test tests/alongside/alongside.test.mjs

# Takes the dashboard screenshot for the docs; needs Chromium, the recipe `install`, and the chat's ports.
picture:
    node cluster-tests/js/picture.mjs '{"chromium":"/usr/bin/chromium"}'

# Measures all that `docs/performance.md` shows, and writes its tables and the charts; `just bench-figures 5` for five rounds, `5 busy-rooms` for one part.
bench-figures *ARGUMENTS: && figures
    cluster-tests/scripts/measure-figures.sh "$@"

# Writes the tables of measurements and the charts from the records in `docs/figures`; needs Python 3.11.
figures:
    python3 docs/figures/tables.py
    cluster-tests/scripts/prepare.sh venv chart-tools --no-deps --requirement docs/figures/requirements.txt
    target/chart-tools/bin/python docs/figures/draw.py
alias chart := figures

# Writes the tables of metrics in `docs/reference.md` from the help texts of a running server.
metrics:
    cluster-tests/scripts/prepare.sh node
    node --test-name-pattern='tables of metrics' src/nodejs/tests/manual/reference.test.mjs --write

# Validates the Kubernetes manifests and tests the alert rules; needs kubectl, promtool and Python.
kubernetes:
    cluster-tests/kubernetes/check.sh

# Tests the examples on real Kubernetes with official clients: rollouts, crashes and more; `--short`, or scene names. Needs root.
kubernetes-e2e *OPTIONS:
    cluster-tests/kubernetes/e2e.sh "$@"

# Fuzzes all decoders of network input for a minute; needs the nightly toolchain and cargo-fuzz.
fuzz:
    cd cluster-tests && cargo +nightly fuzz run decoders -- -max_total_time=60 -max_len=4096

# Checks the dependency tree for licences, sources and banned crates; needs cargo-deny.
deny:
    cargo deny check --hide-inclusion-graph bans licenses sources

# Checks the dependency tree for known vulnerabilities; needs cargo-deny and its advisory database.
deny-advisories:
    cargo deny check advisories

# Builds a release's Linux files in `target/packages`, and tests each addon. See `docs/releasing.md` for prerequisites.
packages *PLATFORMS="linux-x64 linux-arm64 linux-x64-musl linux-arm64-musl":
    rm -rf target/packages
    cluster-tests/scripts/build-binaries.sh target/packages/binaries {{PLATFORMS}}
    cluster-tests/scripts/assemble-release.sh target/packages/binaries target/packages
    cluster-tests/scripts/packages.sh {{PLATFORMS}}

# Writes the repository's URL into the pages and manifests, and the version into download URLs; run it again when either changes.
set-repository URL:
    node cluster-tests/scripts/set-repository.mjs "$1"

# Checks that the Rust API is compatible with all released versions; run before a release, needs cargo-semver-checks.
semver:
    for released in $(awk '/^[0-9]/ { print $2 }' cluster-tests/scripts/releases.txt); do cargo semver-checks --package roomcast --baseline-rev $released --release-type minor || exit 1; done

# Runs all pre-release checks: licences, vulnerabilities, the API, links, the workflow, and the crate and both packages as users install them.
release: deny deny-advisories docs semver packages
    cluster-tests/scripts/release.sh

# Runs one scenario with simulated servers and prints its trace: `just partition split 7`; `split 7 20` uses 20 servers, and
# `--run 'COMMAND' split` your own program. `--timeline FILE` also draws an SVG timeline. Without a name, lists the scenarios.
partition *SCENARIO:
    cargo run -q -p roomcast-testing --bin scenario -- "$@"

# Runs every scenario with SEEDS seeds, starting at FIRST: `just sim 200 1`, or only one: `just sim 200 1 chaos`. One scenario also has 200 servers.
sim SEEDS="20" FIRST="1" NAME="":
    cargo run -q --release -p roomcast-testing --bin scenario -- --all {{SEEDS}} {{FIRST}} {{NAME}}

# Plays every pair of a fault and an event during it, and judges what clients with replay get.
grid:
    cargo test --release -p roomcast-testing --test simulated -- --ignored no_pair_of_faults

# Plays random faults that overlap, with SEEDS seeds from FIRST on, and judges every replay verdict.
oracle SEEDS="100" FIRST="1":
    ROOMCAST_SEED_COUNT="$1" ROOMCAST_SEED="$2" cargo test --release -p roomcast-testing --test simulated every_verdict_is_right_when_faults_overlap

# Runs the CI gate.
ci:
    .ci/run

# Runs the gate and all other checks, or some parts, except those that have passed with this commit: `just ci-full update packages`.
ci-full *PARTS:
    .ci/full "$@"
