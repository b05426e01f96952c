//! Runs the tests of the npm package and of the Python package, side by side, with the scripts of `just test-node` and `just test-python`.
//! Both runners end a test that hangs.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use support::{prepare, skips};

#[test]
fn the_npm_package_passes_its_tests() {
    if prepare::npm_package().is_some() {
        run("test-node.sh", "tests of the npm package");
    }
}

#[test]
fn the_python_package_passes_its_tests() {
    if prepare::node().is_some() && prepare::npm_package().is_some() && prepare::python().is_some() {
        run("test-python.sh", "tests of the Python package");
    }
}

/// Runs a suite, shows its output as it comes, and records the tests that it skips. A failure repeats the output, without the other suite's.
fn run(script: &str, suite: &str) {
    let mut child = prepare::script(script).stdout(Stdio::piped()).spawn().expect("it starts");
    let output = BufReader::new(child.stdout.take().expect("it is piped"));
    for line in output.split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        // For example: `SKIPPED [2] test_jobs.py:80: redis-server`.
        if let Some((test, what)) = line.strip_prefix("SKIPPED ").and_then(|it| it.rsplit_once(": ")) {
            skips::record(what, &format!("{suite}::{test}"));
        } else {
            skips::print_line(&line);
            println!("{line}");
        }
    }
    assert!(child.wait().expect("it has started").success(), "the {suite} have failed");
}
