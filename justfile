# The recipes that CI runs have one line each. `.ci/run` reads them from this file, so local runs and CI use the same commands.

# For "$@" in `partition`. The version of just in Ubuntu 24.04 does not support this as a per-recipe attribute.
set positional-arguments

# Lists the recipes.
default:
    @just --list --unsorted

# Checks formatting.
fmt-check:
    cargo fmt --all --check

# Runs Clippy on all targets with all features; warnings are errors.
clippy:
    cargo clippy --workspace --all-targets --all-features -- -D warnings

# Checks that the engine builds without the adapters and without warnings.
check-bare:
    cargo clippy -p roomcast --lib --no-default-features -- -D warnings

# Builds the API documentation; warnings are errors.
docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features

# Installs the npm packages for `lint` and `picture`; tests install them automatically.
client:
    cd cluster-tests/js && npm ci --no-audit --no-fund && cd ../../src/nodejs && npm ci --no-audit --no-fund

# Installs the frameworks and build tools for the slow tests of `docs/frameworks.md`.
frameworks:
    cd cluster-tests/frameworks && npm ci --no-audit --no-fund

# Installs the newest Node.js and the newest dependencies that the npm package's `package.json` allows, for a test that uses them.
newest-packages:
    rm -rf target/newest-packages && mkdir -p target/newest-packages && cp src/nodejs/package.json target/newest-packages && npm install --no-audit --no-fund --no-package-lock --prefix target/newest-packages node@latest socket.io@4 socket.io-client@4

# Checks that the libraries compile with the newest crates that `Cargo.toml` allows, as new projects would resolve them.
newest-crates:
    mkdir -p target/newest-crates && cp Cargo.toml Cargo.lock target/newest-crates && ln -sfn "$PWD"/src "$PWD"/examples "$PWD"/cluster-tests target/newest-crates && cd target/newest-crates && cargo update && cargo check --workspace --lib --all-features

# Runs ESLint on new JavaScript and TypeScript, and type-checks new dashboard scripts; needs the recipe `client`.
lint:
    cluster-tests/js/node_modules/.bin/eslint --config cluster-tests/js/eslint.config.mjs . && src/nodejs/node_modules/.bin/tsc --project cluster-tests/js

# Installs ruff, mypy and the types of pytest for `lint-python`, in the pinned versions.
python-linters:
    python3 -m venv target/python-linters && target/python-linters/bin/pip install --quiet --no-compile --disable-pip-version-check --constraint src/python/tests/requirements.txt --constraint src/python/tests/requirements-slow.txt ruff mypy pytest

# Runs ruff on all Python, and mypy in strict mode on the package; needs the recipe `python-linters`.
lint-python:
    PATH="$PWD/target/python-linters/bin:$PATH" && ruff check && ruff format --check && cd src/python && mypy

# Runs all tests. A test whose tool is missing is skipped with a reason, unless ROOMCAST_REQUIRE_ALL=1.
test:
    cargo test --workspace

# Benchmarks server-to-server messaging against raw QUIC, Redis, NATS and Zenoh; `--quick`, `--systems a,b`.
bench-server-to-server *OPTIONS:
    cargo bench -p roomcast-testing --bench server_to_server -- {{OPTIONS}}
alias bench-peers := bench-server-to-server

# Benchmarks messaging between WebSocket clients across servers, against socketioxide-redis; `--quick`, `--case TEXT`.
bench-clients *OPTIONS:
    cargo bench -p roomcast-testing --bench clients -- {{OPTIONS}}

# Benchmarks three Rust or Node.js servers with 5,000 clients each against the Redis adapters; `--clients 500,5000`, `--case Rust`. Needs the recipe `client`.
bench-many-clients *OPTIONS:
    cd src/nodejs && npm run build && npm run addon published
    cargo bench -p roomcast-testing --bench many_clients -- {{OPTIONS}}

# Benchmarks the Python managers against the Redis managers; `just bench-python 1 asgi` for one round in one mode. Needs the recipe `client`.
bench-python *OPTIONS:
    python3 -m venv target/python-bench && target/python-bench/bin/pip install --quiet ./src/python uvicorn websockets gunicorn gevent packaging redis hiredis
    node src/python/bench/index.mjs "$PWD/target/python-bench/bin/python" {{OPTIONS}}

# Measures how a simulated cluster's overhead grows with its size; `just bench-scale 3 10` for other sizes.
bench-scale *OPTIONS:
    cargo bench -p roomcast-testing --bench scale -- {{OPTIONS}}

# Measures the cost of presence in the simulation; `just bench-presence 3` for another size.
bench-presence *OPTIONS:
    cargo bench -p roomcast-testing --bench presence -- {{OPTIONS}}

# Lints and tests the worker of the comparison benchmarks; not in CI, as it compiles Zenoh.
check-bench-worker:
    cd cluster-tests/bench-worker && cargo fmt --check && cargo clippy --all-targets -- -D warnings && cargo test

# Runs three servers in one process, each with a chat page.
chat:
    cargo run --example chat

# Tests Node.js servers alongside an old cluster, including the Postgres and MongoDB (replica set) adapters. Both databases must be running:
# `just alongside postgres://postgres@127.0.0.1 mongodb://127.0.0.1`. CI tests only the other adapters.
alongside POSTGRES MONGO:
    cd src/nodejs && npm install --no-save --no-audit --no-fund @socket.io/postgres-adapter pg @socket.io/mongo-adapter mongodb && POSTGRES={{POSTGRES}} MONGO={{MONGO}} node --test tests/alongside.test.mjs

# Takes the dashboard screenshot for the docs; needs Chromium, the recipe `client`, and the chat's ports.
picture:
    node cluster-tests/js/picture.mjs '{"chromium":"/usr/bin/chromium"}'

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
    cargo deny check bans licenses sources

# Checks the dependency tree for known vulnerabilities; needs cargo-deny and its advisory database.
deny-advisories:
    cargo deny check advisories

# Builds and tests the npm packages with the Linux addons, in `target/packages`. See `docs/CONTRIBUTING.md` for prerequisites.
packages *PLATFORMS="linux-x64 linux-arm64 linux-x64-musl linux-arm64-musl":
    cd src/nodejs && npm ci --no-audit --no-fund && npm run build && node pack.mjs ../../target/packages {{PLATFORMS}}
    cluster-tests/packages.sh {{PLATFORMS}}

# Checks that the Rust API is compatible with all released versions; run before a release, needs cargo-semver-checks.
semver:
    for released in 82a755f 7396061 a758daa d7dbae1; do cargo semver-checks --package roomcast --baseline-rev $released --release-type minor || exit 1; done

# Runs all pre-release checks: licences, vulnerabilities, the API, links, the workflow, and the crate and both packages as users install them.
release: deny deny-advisories docs semver packages
    cluster-tests/release.sh

# Runs one scenario with simulated servers and prints its trace: `just partition split 7`; `split 7 20` uses 20 servers, and
# `--run 'COMMAND' split` your own program. `--timeline FILE` also draws an SVG timeline. Without a name, lists the scenarios.
partition *SCENARIO:
    cargo run -q -p roomcast-testing --bin scenario -- "$@"

# Runs every scenario with SEEDS seeds, starting at FIRST: `just sim 200 1`, or only one: `just sim 200 1 chaos`. One scenario also has 200 servers.
sim SEEDS="20" FIRST="1" NAME="":
    cargo run -q --release -p roomcast-testing --bin scenario -- --all {{SEEDS}} {{FIRST}} {{NAME}}

# Runs all CI checks.
ci:
    .ci/run
