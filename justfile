# The recipes that CI runs, one line each: `.ci/run` takes the lines from here, so what passes here passes there.

# For "$@" in `partition`. Ubuntu 24.04 has a version of just that knows no such attribute of a single recipe.
set positional-arguments

# Lists the recipes.
default:
    @just --list --unsorted

# The code is formatted.
fmt-check:
    cargo fmt --all --check

# No warnings, in any target with any feature.
clippy:
    cargo clippy --workspace --all-targets --all-features -- -D warnings

# The engine builds without the adapters, and without warnings.
check-bare:
    cargo clippy -p roomcast --lib --no-default-features -- -D warnings

# The documentation builds without a warning.
docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features

# The packages from npm for `lint` and `picture`; tests install them by themselves.
client:
    cd cluster-tests/js && npm ci --no-audit --no-fund && cd ../../src/nodejs && npm ci --no-audit --no-fund

# The newest Node.js, and the newest packages that `package.json` of the npm package allows: a test runs with them.
newest-packages:
    rm -rf target/newest-packages && mkdir -p target/newest-packages && cp src/nodejs/package.json target/newest-packages && npm install --no-audit --no-fund --no-package-lock --prefix target/newest-packages node@latest socket.io@4 socket.io-client@4

# The libraries compile with the newest crates that `Cargo.toml` allows, which new projects get.
newest-crates:
    mkdir -p target/newest-crates && cp Cargo.toml Cargo.lock target/newest-crates && ln -sfn "$PWD"/src "$PWD"/examples "$PWD"/cluster-tests target/newest-crates && cd target/newest-crates && cargo update && cargo check --workspace --lib --all-features

# New JavaScript and TypeScript has no errors that ESLint finds, and new scripts of the dashboard have no type errors; needs the recipe `client`.
lint:
    cluster-tests/js/node_modules/.bin/eslint --config cluster-tests/js/eslint.config.mjs . && src/nodejs/node_modules/.bin/tsc --project cluster-tests/js

# Every test; those that lack a tool are skipped with a reason, unless ROOMCAST_REQUIRE_ALL=1.
test:
    cargo test --workspace

# From server to server, beside raw QUIC, Redis, NATS and Zenoh; `--quick`, `--systems a,b`.
bench-server-to-server *OPTIONS:
    cargo bench -p roomcast-testing --bench server_to_server -- {{OPTIONS}}
alias bench-peers := bench-server-to-server

# From WebSocket client to WebSocket client over several servers, beside socketioxide-redis; `--quick`, `--case TEXT`.
bench-clients *OPTIONS:
    cargo bench -p roomcast-testing --bench clients -- {{OPTIONS}}

# Three servers with 5,000 clients each, in Rust and Node.js, beside the Redis adapters; `--clients 500,5000`, `--case Rust`. Needs the recipe `client`.
bench-many-clients *OPTIONS:
    cd src/nodejs && npm run build && npm run addon published
    cargo bench -p roomcast-testing --bench many_clients -- {{OPTIONS}}

# What a cluster costs as it grows, in the simulation; `just bench-scale 3 10` for other sizes.
bench-scale *OPTIONS:
    cargo bench -p roomcast-testing --bench scale -- {{OPTIONS}}

# What it costs to know who is in a room, in the simulation; `just bench-presence 3` for another size.
bench-presence *OPTIONS:
    cargo bench -p roomcast-testing --bench presence -- {{OPTIONS}}

# What the benches beside others build has no warnings and passes its tests; not in CI, as it compiles Zenoh.
check-bench-worker:
    cd cluster-tests/bench-worker && cargo fmt --check && cargo clippy --all-targets -- -D warnings && cargo test

# Three servers in one process, with a chat page on each.
chat:
    cargo run --example chat

# Servers in Node.js beside an older cluster, also with the adapters for Postgres and MongoDB (as a replica set), which have to run:
# `just alongside postgres://postgres@127.0.0.1 mongodb://127.0.0.1`. CI has only the others.
alongside POSTGRES MONGO:
    cd src/nodejs && npm install --no-save --no-audit --no-fund @socket.io/postgres-adapter pg @socket.io/mongo-adapter mongodb && POSTGRES={{POSTGRES}} MONGO={{MONGO}} node --test tests/alongside.test.mjs

# Makes the picture of the dashboard in the docs; needs Chromium, the recipe `client`, and the ports of the chat.
picture:
    node cluster-tests/js/picture.mjs '{"chromium":"/usr/bin/chromium"}'

# The Kubernetes manifests are valid, and each alert fires when it should; needs kubectl, promtool and Python.
kubernetes:
    cluster-tests/kubernetes/check.sh

# The examples on a real Kubernetes, with official clients: rollouts, crashes and more; `--short`, or the names of scenes. Needs root.
kubernetes-e2e *OPTIONS:
    cluster-tests/kubernetes/e2e.sh "$@"

# A minute of fuzzing for every decoder that bytes from the network reach; needs the nightly toolchain and cargo-fuzz.
fuzz:
    cd cluster-tests && cargo +nightly fuzz run decoders -- -max_total_time=60 -max_len=4096

# Licences, sources and banned crates of the dependency tree; needs cargo-deny.
deny:
    cargo deny check bans licenses sources

# Known vulnerabilities of the dependency tree; needs cargo-deny and its advisory database.
deny-advisories:
    cargo deny check advisories

# What is published on npm, with the addons for Linux, in `target/packages`; tries each. `docs/CONTRIBUTING.md` says what it needs.
packages *PLATFORMS="linux-x64 linux-arm64 linux-x64-musl linux-arm64-musl":
    cd src/nodejs && npm ci --no-audit --no-fund && npm run build && node pack.mjs ../../target/packages {{PLATFORMS}}
    cluster-tests/packages.sh {{PLATFORMS}}

# The Rust API has all that released versions had; for before a release, needs cargo-semver-checks.
semver:
    for released in 82a755f 7396061 a758daa; do cargo semver-checks --package roomcast --baseline-rev $released --release-type minor || exit 1; done

# All that can be checked before a release: licences, vulnerabilities, the API, links, the workflow, and both packages where users install them.
release: deny deny-advisories docs semver packages
    cluster-tests/release.sh

# Plays one scenario with simulated servers and prints its trace: `just partition split 7`; `split 7 20` takes 20 servers, and
# `--run 'COMMAND' split` a program of yours. `--timeline FILE` also draws the play as an SVG file. Without a name it lists them.
partition *SCENARIO:
    cargo run -q -p roomcast-testing --bin scenario -- "$@"

# Plays every scenario with so many seeds, from the one given on: `just sim 200 1`, or only one: `just sim 200 1 chaos`. One also has 200 servers.
sim SEEDS="20" FIRST="1" NAME="":
    cargo run -q --release -p roomcast-testing --bin scenario -- --all {{SEEDS}} {{FIRST}} {{NAME}}

# All that CI does.
ci:
    .ci/run
