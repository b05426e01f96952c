# The recipes that CI runs have one line each. `.ci/steps.sh` reads them from this file, so local runs and CI use the same commands.

# For "$@" in recipes. The version of just in Ubuntu 24.04 does not support this as a per-recipe attribute.
set positional-arguments

# Lists the recipes.
default:
    @just --list --unsorted

# Installs the pinned npm and Python packages for the formatter, the linters, the site and the tests.
install:
    cluster-tests/scripts/install.sh

# Formats Rust, JavaScript and TypeScript.
fmt:
    cargo fmt --all && node cluster-tests/js/format.mjs --write

# Checks the formatting, runs ESLint on new JavaScript and TypeScript, and type-checks the npm package and the dashboard.
lint:
    cargo fmt --all --check && node cluster-tests/js/format.mjs --check && cluster-tests/js/node_modules/.bin/eslint --config cluster-tests/js/eslint.config.mjs . && for project in src/nodejs src/nodejs/tsconfig.client.json cluster-tests/js; do src/nodejs/node_modules/.bin/tsc --noEmit --project $project || exit; done

# Runs ruff on all Python, and mypy in strict mode on the package.
lint-python:
    PATH="$PWD/target/python-linters/bin:$PATH" && ruff check && ruff format --check && cd src/python && mypy

# Checks the workflows and the scripts of CI; needs actionlint and ShellCheck.
lint-scripts:
    actionlint && shellcheck --external-sources --source-path=SCRIPTDIR .ci/run .ci/full .ci/*.sh cluster-tests/scripts/*.sh

# Runs Clippy on all targets with all features; warnings are errors.
clippy:
    cargo clippy --workspace --locked --all-targets --test real_time --all-features -- -D warnings

# Runs Clippy on the crate without features, with each one alone, and with those of the packages; or with the given sets.
features *SETS:
    cluster-tests/scripts/check-features.sh "$@"

# Checks the dependencies' licences and sources; `just deny advisories` also their known vulnerabilities. Needs cargo-deny.
deny *CHECKS:
    cargo deny check --hide-inclusion-graph bans licenses sources "$@"

# Validates the Kubernetes manifests and tests the alert rules; needs kubectl, promtool and Python.
kubernetes:
    cluster-tests/kubernetes/check.sh

# Runs the tests that need only Rust, or `cluster-tests/scripts/test-SUITE.sh`: `just test integration`, `just test node replay`.
test *SUITE:
    if [ $# -eq 0 ]; then cargo test --workspace; else suite=$1 && shift && "cluster-tests/scripts/test-$suite.sh" "$@"; fi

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

# Plays random claims of keys during faults and deploys, with SEEDS seeds from FIRST on, and checks that no key has two holders.
key-oracle SEEDS="200" FIRST="1":
    ROOMCAST_SEED_COUNT="$1" ROOMCAST_SEED="$2" cargo test --workspace --test simulated no_key_has_two_holders

# Fuzzes all decoders of network input for a minute; needs the nightly toolchain and cargo-fuzz.
fuzz:
    cd cluster-tests && cargo +nightly fuzz run decoders -- -max_total_time=60 -max_len=4096

# Runs a benchmark: busy_rooms, many_clients, clients, features, server_to_server, start, soak or sticky. `just bench clients --help` lists its options.
bench NAME *OPTIONS:
    name=$1 && shift && if [ "$name" = soak ]; then cluster-tests/scripts/prepare-bench.sh nodejs && node cluster-tests/js/soak/main.mjs "$@"; elif [ "$name" = features ]; then cluster-tests/scripts/prepare.sh packages cluster-tests/js && node cluster-tests/js/features/main.mjs "$@"; elif [ "$name" = sticky ]; then python=$(cluster-tests/scripts/prepare-bench.sh python) && "$python" -m pip install --quiet nicegui && "$python" src/python/bench/sticky.py; else cargo bench -p roomcast-testing --bench "$name" -- "$@"; fi

# Measures all that `docs/performance.md` shows, and writes its tables; `just bench-figures 5` for five rounds, `5 busy-rooms` for one part.
bench-figures *ARGUMENTS: && figures
    cluster-tests/scripts/measure-figures.sh "$@"

# Writes the tables of measurements from the records in `docs/figures`; needs Python 3.11.
figures:
    python3 docs/figures/tables.py

# Writes the tables of metrics in `docs/reference.md` from the help texts of a running server.
metrics:
    cluster-tests/scripts/prepare.sh node
    node --test-name-pattern='tables of metrics' src/nodejs/tests/manual/reference.test.mjs --write

# Takes the dashboard screenshot for the docs; needs Chromium, and the chat's ports.
picture:
    node cluster-tests/js/picture.mjs '{"chromium":"/usr/bin/chromium"}'

# Builds the site in `target/site`: the manual, and an API reference for each language. Warnings and broken links are errors.
docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features && cluster-tests/scripts/site.sh

# Writes the repository's URL into the pages and manifests, and the version into download URLs; run it again when either changes.
set-repository URL:
    node cluster-tests/scripts/set-repository.mjs "$1"

# Checks that the Rust API is compatible with the newest release; needs cargo-semver-checks.
semver:
    cargo semver-checks --package roomcast --baseline-rev "$(awk '/^[0-9]/ { print $2 }' cluster-tests/scripts/releases.txt)" --release-type minor

# Builds a release's Linux files in `target/packages`, and tests each addon. See `docs/releasing.md` for prerequisites.
packages *PLATFORMS="linux-x64 linux-arm64 linux-x64-musl linux-arm64-musl":
    rm -rf target/packages
    cluster-tests/scripts/build-binaries.sh target/packages/binaries {{PLATFORMS}}
    cluster-tests/scripts/assemble-release.sh target/packages/binaries target/packages
    cluster-tests/scripts/packages.sh {{PLATFORMS}}

# Runs all pre-release checks: licences, vulnerabilities, the API, links, the workflow, and the crate and both packages as users install them.
release: (deny "advisories") docs semver packages
    cluster-tests/scripts/release.sh
