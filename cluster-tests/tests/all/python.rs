//! Prepares the Python package for tests, and runs pytest. The test is in `addon.rs`, because it has to start early.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;

use tokio::process::Command;

use crate::{nodejs, processes};

/// The Python package.
pub(crate) const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/python");

/// Runs the tests in `src/python/tests`.
pub(crate) async fn run_tests() {
    let Some(python) = interpreter() else { return };
    // The official clients, and the npm package for mixed clusters.
    if processes::node().is_none() || nodejs::node().await.is_none() {
        return;
    }
    let mut pytest = Command::new(python);
    pytest.args(["-m", "pytest", "-q", "-rfEs", "--tb=short", "--durations=10", "-p", "no:cacheprovider"]);
    pytest.arg(format!("{PACKAGE}/tests")).env("CARGO", env!("CARGO")).env("CHAT", processes::chat());
    pytest.env("SELECTS", processes::selects()).env("RETURNS", processes::returns());
    let printed = nodejs::run(&mut pytest).await;
    // For example: `SKIPPED [2] tests/test_jobs.py:80: redis-server`.
    for (test, what) in printed.lines().filter_map(|line| line.strip_prefix("SKIPPED ")?.split_once(": ")) {
        if what.contains(processes::SLOW) {
            processes::record_skip(processes::SLOW, &format!("tests of the Python package::{test}"));
        } else {
            processes::require(what, &format!("see {test}"), None::<()>);
        }
    }
}

/// A Python that can import roomcast and the pinned packages of this run; `None` if the test must be skipped.
pub(crate) fn interpreter() -> Option<PathBuf> {
    static PREPARED: Once = Once::new();
    let is_new_enough =
        succeeds(&processes::tool("python3")?, "import sys; sys.exit(sys.version_info < (3, 10))");
    processes::require("Python 3.10", "install it as python3", is_new_enough.then_some(()))?;
    let read = |file: &str| fs::read_to_string(format!("{PACKAGE}/tests/{file}")).unwrap();
    let mut pinned = read("requirements.txt");
    let mut folder = "python";
    if processes::runs_slow_tests() {
        pinned.push_str(&read("requirements-slow.txt"));
        folder = "python-slow";
    }
    let packages: Vec<&str> =
        pinned.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let python = processes::python_with(folder, &packages)?;
    PREPARED.call_once(|| {
        // Writing to the file itself would crash the processes that have loaded it.
        let copy = format!("{PACKAGE}/roomcast/_native-{}.so", std::process::id());
        fs::copy(processes::extension(), &copy).unwrap();
        fs::rename(&copy, format!("{PACKAGE}/roomcast/_native.abi3.so")).unwrap();
        assert!(succeeds(&python, ADD_TO_PATH), "the package cannot be added to {}", python.display());
    });
    Some(python)
}

/// Runs Python code in the package's folder.
fn succeeds(python: &Path, code: &str) -> bool {
    let status = std::process::Command::new(python).args(["-c", code]).current_dir(PACKAGE).status();
    status.is_ok_and(|status| status.success())
}

/// Puts the current folder on the interpreter's path for good.
const ADD_TO_PATH: &str = "import os, pathlib, sysconfig
pathlib.Path(sysconfig.get_path('purelib'), 'roomcast.pth').write_text(os.getcwd())";
