//! Runs the tests of the npm package and the Python package, so that `cargo test --workspace` covers everything. They take longer than any
//! other test. Tests start in alphabetical order, so this module's name sorts first.

use tokio::process::Command;

use crate::{nodejs, processes, python};

/// The files that belong to the slow tests: long variants of what other files test, and those that pack, install or check types.
const SLOW_FILES: [&str; 18] = [
    "alongside-start",
    "alongside-timeouts",
    "build-tools",
    "costs",
    "crash",
    "emitters-differential",
    "forwarding-load-balancer",
    "forwarding-stalled-client",
    "frameworks",
    "frameworks-next",
    "frameworks-nuxt",
    "install",
    "manual",
    "pack",
    "pages",
    "replaced",
    "replay-guarantees",
    "rolling",
];

#[tokio::test]
async fn the_npm_package_passes_its_tests() {
    let Some(node) = nodejs::node().await else { return };
    // Four files at a time, because most tests wait. The timeout reports a file that hangs as failed.
    let test = ["--test", "--test-concurrency=4", "--test-timeout=480000", "--test-reporter=tap"];
    // The second reporter repeats the failures at the end of the output, so the tail of a log shows their errors.
    let summary =
        ["--test-reporter-destination=stdout", "--test-reporter=dot", "--test-reporter-destination=stderr"];
    let printed = nodejs::run(
        Command::new(&node).args(test).args(summary).args(files()).env("CHAT", processes::chat()),
    )
    .await;
    // Tests with further requirements name them when they skip themselves.
    for (test, what) in printed.lines().filter_map(|line| line.split_once(" # SKIP")) {
        processes::require(what.trim(), &format!("see {}", test.trim()), None::<()>);
    }
}

#[tokio::test]
async fn the_python_package_passes_its_tests() {
    python::run_tests().await;
}

/// The npm package's test files for this run.
fn files() -> Vec<String> {
    let entries = std::fs::read_dir(format!("{}/tests", processes::PACKAGE)).unwrap();
    let mut files: Vec<_> =
        entries.map(|entry| format!("tests/{}", entry.unwrap().file_name().display())).collect();
    files.retain(|file| file.ends_with(".test.mjs"));
    if !processes::runs_slow_tests() {
        for name in SLOW_FILES {
            files
                .remove(files.iter().position(|file| *file == format!("tests/{name}.test.mjs")).expect(name));
            processes::record_skip(processes::SLOW, &format!("files of the npm package::{name}"));
        }
    }
    files
}
