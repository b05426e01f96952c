//! The npm package: its own tests, which need Node.js, run here so that `cargo test --workspace` runs everything. They take longer than any
//! other test. Tests start in the order of their names, so this module has the first name.

use tokio::process::Command;

use crate::{nodejs, processes};

#[tokio::test]
async fn the_npm_package_passes_its_tests() {
    let Some(node) = nodejs::node().await else { return };
    // As many files at a time, because most tests wait. A file that never ends is named as one that failed.
    let test = ["--test", "--test-concurrency=4", "--test-timeout=480000", "--test-reporter=tap"];
    let printed = nodejs::run(Command::new(&node).args(test).env("CHAT", processes::chat())).await;
    // Some need more, which they name when they skip themselves.
    for (test, what) in printed.lines().filter_map(|line| line.split_once(" # SKIP")) {
        processes::require(what.trim(), &format!("see {}", test.trim()), None::<()>);
    }
}
