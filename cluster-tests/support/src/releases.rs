//! The released versions, which are built from the history of the repository.

use std::path::PathBuf;
use std::sync::OnceLock;

use crate::programs::{find, find_library, read_artifacts, try_find};
use crate::{prepare, profile};

/// A released version.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
#[expect(missing_docs, reason = "each name is a version")]
pub enum Release {
    V0_1_0,
    V0_1_1,
    V0_2_0,
    V0_3_0,
    V0_4_0,
    V0_5_0,
    V0_6_0,
}

/// The programs of a released version.
pub struct Released {
    /// The build of `tests/released/server.rs`.
    pub server: PathBuf,
    /// The release's own replay server, `returns/server.rs`. Releases before 0.2.0 have none.
    pub returns: Option<PathBuf>,
    /// The release's example `chat`, which forwards requests. It is built for 0.3.0 and newer.
    pub chat: Option<PathBuf>,
    /// The release's example `emitter`.
    pub emitter: PathBuf,
    /// The compiled crate `roomcast`.
    pub library: PathBuf,
    /// The folder of the npm package. Its `tests` has the release's servers, such as `returns-server.mjs`.
    pub package: PathBuf,
}

impl Release {
    /// All of them, from the oldest to the newest.
    pub const ALL: [Self; 7] =
        [Self::V0_1_0, Self::V0_1_1, Self::V0_2_0, Self::V0_3_0, Self::V0_4_0, Self::V0_5_0, Self::V0_6_0];
    /// The release that users update from.
    pub const NEWEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// Builds this release once; `None` if the test must be skipped.
    pub fn build(self) -> Option<&'static Released> {
        static BUILT: [OnceLock<Released>; Release::ALL.len()] = [const { OnceLock::new() }; _];
        let source = self.source()?;
        let commit = self.commit();
        prepare::part(&["packages", "src/nodejs"])?;
        prepare::part(&["release", commit])?;
        Some(BUILT[self as usize].get_or_init(|| {
            let built = read_artifacts(&source.join("artifacts.json"));
            let name = |example: &str| format!("{example}_{commit}");
            Released {
                server: find(&built, &name("server")).into(),
                returns: try_find(&built, &name("returns")).map(Into::into),
                chat: try_find(&built, &name("chat")).map(Into::into),
                emitter: find(&built, &name("emitter")).into(),
                library: find_library(&built).into(),
                package: source.join("src/nodejs"),
            }
        }))
    }

    /// The folder with this release's source; `None` if the test must be skipped.
    pub fn source(self) -> Option<PathBuf> {
        prepare::part(&["source", self.commit()])?;
        Some(profile().join(format!("release-{}", self.commit())))
    }

    /// The abbreviated hash of the commit.
    pub fn commit(self) -> &'static str {
        match self {
            Self::V0_1_0 => "82a755f",
            Self::V0_1_1 => "7396061",
            Self::V0_2_0 => "a758daa",
            Self::V0_3_0 => "d7dbae1",
            Self::V0_4_0 => "1898295",
            Self::V0_5_0 => "236a18a",
            Self::V0_6_0 => "e4572fec",
        }
    }
}
