# For "$@" in recipes. The version of just in Ubuntu 24.04 does not support this as a per-recipe attribute.
set positional-arguments

scripts := "cluster-tests/scripts"
prepare := scripts / "prepare.sh"
pinned := "--constraint src/python/tests/requirements.txt --constraint src/python/tests/requirements-slow.txt"
tsc := "src/nodejs/node_modules/.bin/tsc --noEmit --project"
python_linters := justfile_directory() / "target/python-linters/bin"

# Lists the recipes.
default:
    @just --list --unsorted

# Installs the pinned npm and Python packages for the formatter, the linters and the tests.
install:
    {{prepare}} packages .ci/lint
    {{prepare}} packages cluster-tests/js
    {{prepare}} packages src/nodejs
    {{prepare}} requirements
    {{prepare}} venv python-linters {{pinned}} ruff mypy pytest
    {{prepare}} manifest-tools

# Formats all languages.
fmt:
    cargo fmt --all
    node .ci/lint/format.mjs --write
    "{{python_linters}}/ruff" format

# Checks the formatting, runs ESLint on new JavaScript and TypeScript, and type-checks the npm package and the dashboard.
lint:
    cargo fmt --all --check
    node .ci/lint/format.mjs --check
    .ci/lint/node_modules/.bin/eslint --config .ci/lint/eslint.config.mjs .
    {{tsc}} src/nodejs
    {{tsc}} src/nodejs/tsconfig.client.json
    {{tsc}} .ci/lint

# Runs ruff on all Python and mypy in strict mode on the package, and compares the manual's tables with their records.
lint-python:
    "{{python_linters}}/ruff" check
    "{{python_linters}}/ruff" format --check
    cd src/python && "{{python_linters}}/mypy"
    python3 docs/figures/tables.py --check

# Checks the workflows and the scripts; needs actionlint and ShellCheck.
lint-scripts:
    actionlint
    shellcheck --external-sources --source-path=SCRIPTDIR .ci/run .ci/full .ci/*.sh .ci/release/*.sh {{scripts}}/*.sh

# Runs Clippy on all targets with all features; warnings are errors.
clippy:
    cargo clippy --workspace --locked --all-targets --test gap_oracle --test real_time --all-features -- -D warnings

# Runs Clippy on the crate without features, with each one alone, and with those of the packages; or with the given sets.
features *SETS:
    .ci/check-features.sh "$@"

# Checks the dependencies' licences and sources; `just deny advisories` also their known vulnerabilities. Needs cargo-deny.
deny *CHECKS:
    cargo deny --config .ci/lint/deny.toml check --hide-inclusion-graph bans licenses sources "$@"

# Validates the Kubernetes manifests and tests the alert rules; needs kubectl, promtool and Python.
kubernetes:
    cluster-tests/kubernetes/check.sh

# Runs `cluster-tests/scripts/test-SUITE.sh`: `just test integration`, `just test node replay`. By default, the tests that need only Rust.
test SUITE="rust" *ARGUMENTS:
    shift && {{scripts}}/test-{{SUITE}}.sh "$@"

# Runs one scenario with simulated servers and prints its trace: `just partition split 7`. Without a name, lists the scenarios and options.
partition *SCENARIO:
    cargo run -q -p roomcast-testing --bin scenario -- "$@"

# Runs every scenario with SEEDS seeds, starting at FIRST: `just sim 200 1`, or only one: `just sim 200 1 chaos`.
sim SEEDS="20" FIRST="1" NAME="":
    cargo run -q --release -p roomcast-testing --bin scenario -- --all {{SEEDS}} {{FIRST}} {{NAME}}

# Runs the slow simulated tests, except for the grid.
simulation:
    {{scripts}}/test-rust.sh --test simulated --test gap_oracle -- --ignored --skip no_pair_of_faults

# Plays every pair of a fault and an event during it, and judges what clients with replay get.
grid:
    cargo test --release -p roomcast-testing --test gap_oracle -- --ignored no_pair_of_faults

# Plays random faults that overlap, with SEEDS seeds from FIRST on, and judges every replay verdict.
oracle SEEDS="100" FIRST="1":
    ROOMCAST_SEED_COUNT={{SEEDS}} ROOMCAST_SEED={{FIRST}} \
        cargo test --release -p roomcast-testing --test gap_oracle every_verdict_is_right_when_faults_overlap

# Plays random claims of keys during faults and deploys, with SEEDS seeds from FIRST on, and checks that no key has two holders.
key-oracle SEEDS="200" FIRST="1":
    ROOMCAST_SEED_COUNT={{SEEDS}} ROOMCAST_SEED={{FIRST}} cargo test --workspace --test simulated no_key_has_two_holders

# Fuzzes all decoders of network input for a minute; needs the nightly toolchain and cargo-fuzz.
fuzz:
    cd cluster-tests && cargo +nightly fuzz run decoders -- -max_total_time=60 -max_len=4096

# Runs a benchmark: busy_rooms, many_clients, clients, features, server_to_server, start, soak or sticky. `just bench clients --help` lists its options.
bench NAME *OPTIONS:
    #!/usr/bin/env bash
    set -euo pipefail
    shift
    case {{NAME}} in
    soak)
        {{scripts}}/prepare-bench.sh nodejs
        node cluster-tests/js/soak/main.mjs "$@"
        ;;
    features)
        {{prepare}} packages cluster-tests/js
        node cluster-tests/js/features/main.mjs "$@"
        ;;
    sticky)
        python=$({{scripts}}/prepare-bench.sh python)
        "$python" -m pip install --quiet nicegui
        "$python" src/python/bench/sticky.py
        ;;
    *) cargo bench -p roomcast-testing --bench {{NAME}} -- "$@" ;;
    esac

# Measures all that `docs/performance.md` shows, and writes its tables; `just bench-figures 5` for five rounds, `5 busy-rooms` for one part.
bench-figures *ARGUMENTS: && figures
    .ci/release/measure-figures.sh "$@"

# Writes the tables of measurements from the records in `docs/figures`; needs Python 3.11.
figures:
    python3 docs/figures/tables.py

# Writes the tables of metrics in `docs/reference.md` from the help texts of a running server.
metrics:
    {{prepare}} node
    node --test-name-pattern='tables of metrics' src/nodejs/tests/manual/reference.test.mjs --write

# Takes the dashboard screenshot for the docs; needs Chromium, and the chat's ports.
picture:
    node cluster-tests/js/picture.mjs '{"chromium":"/usr/bin/chromium"}'

# Builds the site in `target/site`: the manual, and an API reference for each language. Warnings and broken links are errors.
docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features
    .ci/release/site.sh

# Writes the repository's URL into the pages and manifests, and the version into download URLs; run it again when either changes.
set-repository URL:
    node .ci/release/set-repository.mjs "$1"

# Checks that the Rust API is compatible with the newest release; needs cargo-semver-checks.
semver:
    cargo semver-checks --package roomcast --release-type minor \
        --baseline-rev "$(awk '/^[0-9]/ { print $2 }' {{scripts}}/releases.txt)"

# Builds a release's files for this machine in `target/tried`.
host-packages:
    .ci/release/build-binaries.sh target/tried/binaries
    .ci/release/assemble-release.sh target/tried/binaries target/tried

# Builds a release's Linux files in `target/packages`, and tests each addon. See `docs/releasing.md` for prerequisites.
packages *PLATFORMS="linux-x64 linux-arm64 linux-x64-musl linux-arm64-musl":
    rm -rf target/packages
    .ci/release/build-binaries.sh target/packages/binaries {{PLATFORMS}}
    .ci/release/assemble-release.sh target/packages/binaries target/packages
    .ci/release/packages.sh {{PLATFORMS}}

# Demands that `.ci/full` has passed on this commit. Then checks vulnerabilities, the API, and the crate and both packages as users install them.
release: && (deny "advisories") semver packages
    .ci/full --verify
    .ci/release/release.sh
