//! A test whose tools are missing is skipped, unless `ROOMCAST_REQUIRE_ALL=1` is set. `tests/summary.rs` lists the skipped tests.

use std::env;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

/// The setting that slow tests need.
const SLOW: &str = "ROOMCAST_SLOW=1";

/// Whether `ROOMCAST_SLOW=1` is set.
pub fn runs_slow_tests() -> bool {
    env::var("ROOMCAST_SLOW").as_deref() == Ok("1")
}

/// Marks a slow test; `None` if it must be skipped. `ROOMCAST_REQUIRE_ALL=1` does not require slow tests.
pub fn slow() -> Option<()> {
    if !runs_slow_tests() {
        skip(SLOW, "set it to run the slow tests, too");
    }
    runs_slow_tests().then_some(())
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

/// Records that a test was skipped for lack of `what`.
pub fn record(what: &str, test: &str) {
    let file = File::options().create(true).append(true).open(record_file());
    let _ = file.and_then(|mut file| file.write_all(format!("{what}\t{test}\n").as_bytes()));
}

/// The record of this run of cargo: a line for each skipped test, with what is missing and the name of the test.
pub fn record_file() -> PathBuf {
    // `scripts/watchdog.sh` sets the variable.
    crate::profile().join(format!("skipped-{}", env::var("TEST_RUN").unwrap_or_default()))
}

/// Prints a line. Unlike the output of `eprintln`, it is also shown for tests that pass.
pub fn print_line(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

fn skip(what: &str, install: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    print_line(&format!("{test}: skipped: needs {what}; {install}"));
    record(what, &test);
}

fn in_path(names: &[&str]) -> Option<PathBuf> {
    // On Debian, the network tools are only on root's path.
    let folders: Vec<PathBuf> = env::split_paths(&env::var_os("PATH")?).chain(["/usr/sbin".into()]).collect();
    let files = names.iter().flat_map(|name| folders.iter().map(move |folder| folder.join(name)));
    files.into_iter().find(|file| file.is_file())
}
