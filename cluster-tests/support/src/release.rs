//! The newest release, which `cluster-tests/scripts/releases.txt` names. It is built from the history of the repository.

use std::path::PathBuf;
use std::sync::OnceLock;

use crate::programs::{find, find_library, read_artifacts};
use crate::{prepare, profile};

/// The programs of the release.
pub struct Released {
    /// The build of `tests/released/server.rs`.
    pub server: PathBuf,
    /// The release's own replay server, `tests/fixtures/returns/server.rs`.
    pub returns: PathBuf,
    /// The release's example `chat`, which forwards requests.
    pub chat: PathBuf,
    /// The release's example `emitter`.
    pub emitter: PathBuf,
    /// The compiled crate `roomcast`.
    pub library: PathBuf,
    /// The folder of the npm package. Its `tests` has the release's servers, such as `returns-server.mjs`.
    pub package: PathBuf,
}

/// Builds the release once; `None` if the test must be skipped.
pub fn build() -> Option<&'static Released> {
    static BUILT: OnceLock<Released> = OnceLock::new();
    let source = source()?;
    prepare::part(&["packages", "src/nodejs"])?;
    prepare::part(&["release"])?;
    Some(BUILT.get_or_init(|| {
        let built = read_artifacts(&source.join("artifacts.json"));
        let example = |name: &str| find(&built, &format!("{name}_{}", commit())).to_owned();
        Released {
            server: example("server"),
            returns: example("returns"),
            chat: example("chat"),
            emitter: example("emitter"),
            library: find_library(&built).into(),
            package: source.join("src/nodejs"),
        }
    }))
}

/// The folder with the release's source; `None` if the test must be skipped.
pub fn source() -> Option<PathBuf> {
    prepare::part(&["source"])?;
    Some(profile().join(format!("release-{}", commit())))
}

/// The version that the release's servers report.
pub fn version() -> &'static str {
    entry().0
}

fn commit() -> &'static str {
    entry().1
}

fn entry() -> (&'static str, &'static str) {
    let line = include_str!("../../scripts/releases.txt").lines().find(|line| !line.starts_with('#'));
    line.and_then(|line| line.split_once(' ')).expect("releases.txt has a version and a commit")
}
