//! The workspace's programs and libraries, built with the profile of the running test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use serde_json::Value;

use crate::{prepare, profile};

/// A file that cargo has built.
pub(crate) struct Artifact {
    name: String,
    is_library: bool,
    file: PathBuf,
}

/// The example `chat`.
pub fn chat() -> &'static Path {
    find(built(), "chat")
}

/// The server that is also built with the released version: `tests/released/server.rs`.
pub fn server() -> &'static Path {
    find(built(), "server")
}

/// The replay server: `tests/fixtures/returns/server.rs`.
pub fn returns() -> &'static Path {
    find(built(), "returns")
}

/// A plain socketioxide program that was migrated to roomcast: `tests/fixtures/moved/server.rs`.
pub fn moved() -> &'static Path {
    find(built(), "moved")
}

/// The example `hello`.
pub fn hello() -> &'static Path {
    find(built(), "hello")
}

/// The example `emitter`.
pub fn emitter() -> &'static Path {
    find(built(), "emitter")
}

/// The command line.
pub fn roomcast() -> &'static Path {
    find(built(), "roomcast")
}

/// The compiled crate `roomcast`.
pub fn library() -> &'static Path {
    find_library(built())
}

/// Compiles a file against this test's libraries. Rebuilding them for a separate package would take minutes.
pub fn rustc(file: &Path, to: &Path, options: &[&str]) {
    let mut rustc = Command::new("rustc");
    rustc.arg(file).arg("-o").arg(to).args(["--edition=2024", "--cap-lints=allow"]).args(options);
    for Artifact { name, is_library, file } in libraries() {
        // Each crate has its own folder, and the libraries need their procedural macros too.
        rustc.arg("-L").arg(file.parent().unwrap());
        if *is_library {
            rustc.arg(format!("--extern={}={}", name.replace('-', "_"), file.display()));
        }
    }
    let output = rustc.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} does not compile:\n{errors}", file.display());
}

/// Reads the messages of `cargo build --message-format=json`, which include the dependencies.
pub(crate) fn read_artifacts(messages: &Path) -> Vec<Artifact> {
    let artifact = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let file = PathBuf::from(message["filenames"][0].as_str()?);
        let name = message["target"]["name"].as_str()?.to_owned();
        Some(Artifact { name, is_library: file.extension().is_some_and(|it| it == "rlib"), file })
    };
    fs::read_to_string(messages).unwrap().lines().filter_map(artifact).collect()
}

pub(crate) fn find<'a>(built: &'a [Artifact], name: &str) -> &'a Path {
    let found = built.iter().find(|it| !it.is_library && it.name == name);
    &found.unwrap_or_else(|| panic!("cargo has not built {name}")).file
}

pub(crate) fn find_library(built: &[Artifact]) -> &Path {
    &built.iter().find(|it| it.is_library && it.name == "roomcast").expect("cargo names the library").file
}

fn libraries() -> &'static [Artifact] {
    static BUILT: OnceLock<Vec<Artifact>> = OnceLock::new();
    BUILT.get_or_init(|| {
        prepare::part(&["libraries"]).expect("it needs only cargo");
        read_artifacts(&profile().join("libraries.json"))
    })
}

fn built() -> &'static [Artifact] {
    static BUILT: OnceLock<Vec<Artifact>> = OnceLock::new();
    BUILT.get_or_init(|| {
        prepare::part(&["programs"]).expect("it needs only cargo");
        read_artifacts(&profile().join("artifacts.json"))
    })
}
