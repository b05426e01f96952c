#!/usr/bin/env bash
# Builds the crate as it is published, and all three languages from git, and runs them outside of the checkout: for `just release`.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/release-files.sh"
cd "$ROOT"
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

sed 's#^ExecStart=.*#ExecStart=/bin/true#' examples/machines/chat.service >"$folder/chat.service"
systemd-analyze verify "$folder/chat.service"

rm -f target/package/roomcast-*.crate
cargo package -p roomcast --no-verify
tar -xf target/package/roomcast-*.crate -C "$folder"
target=$PWD/target/release-check
(cd "$folder"/roomcast-* && cargo install --locked --path . --features cli --profile addon --bin roomcast --example hello --root "$folder" --target-dir "$target")
"$folder/bin/roomcast" --version
cargo run -q -p roomcast-testing --bin scenario -- --run "$folder/bin/hello" split

# All languages from the URL of the repository, as the pages on installation and on splits say. That is the last commit, without changes since.
url=file://$PWD
make=$(block docs/test-a-split.md 'cargo new' | sed "s#<URL of this repository>#$url#")
server=$(block docs/test-a-split.md 'pub async fn run')
test=$(block docs/test-a-split.md '#[tokio::test]')
install=$(block docs/install.md allow-git | sed "s#[$]repo#$url#")
pip_install=$(block docs/install.md subdirectory= | sed "s#[$]repo#$url#")
cp src/python/tests/apps/installed.py "$folder"
(cd "$folder" && export CARGO_TARGET_DIR=$target && eval "$pip_install" && pip install uvicorn requests && timeout 300 python installed.py)
(cd "$folder" && eval "$make" && mkdir tests && echo "$server" >src/lib.rs && echo "$test" >tests/split.rs && cargo test --test split --target-dir "$target")
mkdir "$folder/node" && cd "$folder/node" && eval "$install"
timeout 60 node -e '
  const { Node, createAdapter } = require("roomcast");
  const start = (...seeds) => new Node({ listen: "127.0.0.1:0", secret: "5f".repeat(32), seeds });
  const serve = (node) => new (require("socket.io").Server)({ adapter: createAdapter(node) });
  const first = start();
  serve(first).on("hello", () => process.exit(0));
  const second = serve(start(first.address));
  setInterval(() => second.serverSideEmit("hello"), 100);
'
npx roomcast --version
