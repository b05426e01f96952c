//! The file of `--record`: a line of JSON for each measurement, which outlasts an interrupted run.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use serde_json::json;

use super::{Outcome, System, table};

pub(super) struct Record {
    file: File,
    /// The duration of each measurement.
    seconds: f64,
}

impl Record {
    pub(super) fn open(path: &Path, seconds: f64) -> Outcome<Self> {
        match File::options().create(true).append(true).open(path) {
            Ok(file) => Ok(Self { file, seconds }),
            Err(error) => Err(format!("cannot append to {}: {error}", path.display()).into()),
        }
    }

    /// `measured` has the worker's output, and the share of steal time.
    pub(super) fn add(
        &mut self,
        case: &str,
        system: System,
        round: usize,
        measured: &Outcome<(String, f64)>,
    ) -> Outcome<()> {
        let mut line =
            json!({ "case": case, "system": system.id, "round": round + 1, "seconds": self.seconds });
        match measured {
            Ok((results, steal)) => {
                line["results"] = results.lines().map(table::parse_line).collect::<Outcome<_>>()?;
                line["steal"] = json!(steal);
            }
            Err(error) => line["error"] = json!(error.to_string()),
        }
        Ok(self.file.write_all(format!("{line}\n").as_bytes())?)
    }
}
