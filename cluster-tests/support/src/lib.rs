//! What the suites in `cluster-tests/tests` share.
//!
//! - [`skips`]: tools that a machine may lack, and long variants.
//! - [`prepare`]: installs and builds, through `scripts/prepare.sh`.
//! - [`programs`] and [`release`]: the results, for today's version and for the newest release.
//! - [`pages`]: the code blocks of the manual.

#![expect(clippy::unwrap_used, reason = "only tests call these functions")]

pub mod pages;
pub mod prepare;
pub mod programs;
pub mod release;
pub mod skips;

use std::path::PathBuf;
use std::{env, fs};

pub use self::skips::runs_slow_tests;

/// The root of the repository.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The folder with the tests' JavaScript and its packages.
pub const JS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../js");
/// The npm package.
pub const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../src/nodejs");

/// `<target>/<profile>` of the running test.
pub fn profile() -> PathBuf {
    let test = env::current_exe().unwrap();
    // The test binary is in its `deps` folder, or with cargo's new layout in `build/PACKAGE/HASH/out`.
    let depth = if test.parent().unwrap().ends_with("out") { 5 } else { 2 };
    test.ancestors().nth(depth).unwrap().to_owned()
}

/// Creates a temporary folder for a test's files.
pub fn folder(name: &str) -> PathBuf {
    let folder = temp_dir().join(format!("roomcast-{name}-{}", std::process::id()));
    fs::create_dir(&folder).unwrap();
    folder
}

/// The temporary folder of the process.
#[expect(clippy::disallowed_methods, reason = "an empty path is replaced")]
pub fn temp_dir() -> PathBuf {
    let path = env::temp_dir();
    if path.as_os_str().is_empty() { "/tmp".into() } else { path }
}

/// The value of an environment variable; `None` if it is missing or empty.
pub fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
