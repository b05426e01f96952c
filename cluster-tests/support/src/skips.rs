//! A test whose tools are missing is skipped, unless `ROOMCAST_REQUIRE_ALL=1` is set. `test-integration.sh` lists the skipped tests.

use std::env;
use std::io::Write;
use std::path::PathBuf;

/// Whether tests run their long variants. A test that is always slow has `#[ignore = "slow"]` instead.
pub fn runs_slow_tests() -> bool {
    env::var("ROOMCAST_SLOW").as_deref() == Ok("1")
}

/// A program on the path; `None` if the test must be skipped.
pub fn tool(name: &str) -> Option<PathBuf> {
    require(name, "install it", in_path(&[name]))
}

/// Chromium; `None` if the test must be skipped.
pub fn chromium() -> Option<PathBuf> {
    let install = "install it, for example the package chromium of Debian";
    require("Chromium", install, in_path(&["chromium", "google-chrome"]))
}

/// Reports the test as skipped if a requirement is missing. With `ROOMCAST_REQUIRE_ALL=1`, the test fails instead.
pub fn require<T>(what: &str, install: &str, found: Option<T>) -> Option<T> {
    if found.is_none() {
        assert!(env::var("ROOMCAST_REQUIRE_ALL").as_deref() != Ok("1"), "{what} is missing: {install}");
        skip(what, install);
    }
    found
}

/// Prints a line. Unlike the output of `eprintln`, it is also shown for tests that pass.
pub fn print_line(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

fn skip(what: &str, install: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    print_line(&format!("{test}: skipped: needs {what}; {install}"));
}

fn in_path(names: &[&str]) -> Option<PathBuf> {
    // On Debian, the network tools are only on root's path.
    let folders: Vec<PathBuf> = env::split_paths(&env::var_os("PATH")?).chain(["/usr/sbin".into()]).collect();
    let files = names.iter().flat_map(|name| folders.iter().map(move |folder| folder.join(name)));
    files.into_iter().find(|file| file.is_file())
}
