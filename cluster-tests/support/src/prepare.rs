//! Installs and builds on demand. The scripts that run suites in real time do so first, so that these calls find nothing to do. A function
//! that returns an `Option` returns `None` if the test must be skipped.

use std::collections::BTreeMap;
use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex, OnceLock};

use crate::skips::{require, runs_slow_tests, tool};
use crate::{ROOT, profile};

/// The exit code of the script on a machine that lacks a requirement.
const LACKING: i32 = 77;

/// Node.js, with the packages of [`JS`](crate::JS).
pub fn node() -> Option<PathBuf> {
    part(&["packages", "cluster-tests/js"])?;
    tool("node")
}

/// Node.js, with the npm package built.
pub fn npm_package() -> Option<PathBuf> {
    part(&["packages", "src/nodejs"])?;
    part(&["node"])?;
    tool("node")
}

/// A Python that can import roomcast and the pinned packages of this run.
pub fn python() -> Option<PathBuf> {
    part(&["python"])?;
    Some(interpreter(if runs_slow_tests() { "python-slow" } else { "python" }))
}

/// A Python with these packages from PyPI, in a folder of `target`.
pub fn python_with(folder: &str, packages: &[&str]) -> Option<PathBuf> {
    part(&[&["venv", folder], packages].concat())?;
    Some(interpreter(folder))
}

/// Runs `scripts/prepare.sh` with these arguments, once in each process.
pub fn part(arguments: &[&str]) -> Option<()> {
    static RESULTS: Mutex<BTreeMap<String, Arc<OnceLock<Output>>>> = Mutex::new(BTreeMap::new());
    let name = arguments.join(" ");
    let result = Arc::clone(RESULTS.lock().unwrap().entry(name.clone()).or_default());
    let output = result.get_or_init(|| run_part(arguments));
    let errors = String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(LACKING) {
        let printed = String::from_utf8_lossy(&output.stdout);
        let (what, install) = printed.lines().last().and_then(|line| line.split_once(": ")).unwrap();
        return require(what, format!("{install}\n{errors}").trim_end(), None);
    }
    assert!(output.status.success(), "`prepare.sh {name}` has failed:\n{errors}");
    Some(())
}

/// Like [`part`], but runs the script each time, and leaves the result to the caller.
pub fn run_part(arguments: &[&str]) -> Output {
    // Tests in another process may want the same part.
    let name: String =
        arguments.iter().take(2).flat_map(|word| word.chars()).filter(char::is_ascii_alphanumeric).collect();
    let lock = File::create(profile().join(format!("prepare-{name}.lock"))).unwrap();
    lock.lock().unwrap();
    script("prepare.sh").args(arguments).output().expect("bash is installed")
}

/// A command for a script in `scripts`, which uses the profile and the target folder of the running test.
pub fn script(name: &str) -> Command {
    let mut script = without_package_variables(&format!("{ROOT}/cluster-tests/scripts/{name}"));
    script.env("TEST_PROFILE_DIR", profile()).env("CARGO", env!("CARGO"));
    script
}

/// A command for a program that runs cargo.
pub fn without_package_variables(program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir(ROOT).stdin(Stdio::null());
    // Cargo and `time-tests.sh` pass these variables to a test. Some packages would be rebuilt whenever their values change.
    for (variable, _) in env::vars_os() {
        let text = variable.to_string_lossy();
        let starts = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "RUSTC_BOOTSTRAP"];
        if starts.iter().any(|start| text.starts_with(start)) {
            command.env_remove(variable);
        }
    }
    command
}

fn interpreter(folder: &str) -> PathBuf {
    Path::new(ROOT).join("target").join(folder).join("bin/python")
}
