//! Finds or builds the programs that are measured.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use super::{Options, Outcome, output};

const PREPARE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/prepare-bench.sh");

/// What runs the servers of a case.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Program {
    Worker,
    NodeJs,
    Python,
    Bun,
}

impl Program {
    /// The path that the command line names, or else that of a new build. `features` are those of the worker.
    pub(super) fn prepare(self, options: &Options, features: &BTreeSet<&str>) -> Outcome<PathBuf> {
        let (given, part) = match self {
            Self::Worker => (&options.worker, "worker"),
            Self::NodeJs => (&options.nodejs, "nodejs"),
            Self::Python => (&options.python, "python"),
            Self::Bun => (&options.bun, "bun"),
        };
        if let Some(path) = given {
            return Ok(path.clone());
        }
        let features = Vec::from_iter(features.iter().copied()).join(",");
        Ok(output(Command::new(PREPARE).args([part, &features]))?.trim().into())
    }
}
