//! Compares encoded values with the released bytes in `src/tests/recorded.txt`, for tests beside the types that are private to a module.

use std::collections::BTreeMap;
use std::fmt::Write;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{decode_body, encode_body};

pub(crate) const RECORDED: &str = include_str!("../../tests/recorded.txt");

/// The recorded lines of one kind. Dropping it fails the test unless each line was checked, and each checked value has a line.
pub(crate) struct Recording {
    kind: &'static str,
    /// The hexadecimal bytes by name.
    unchecked: BTreeMap<&'static str, &'static str>,
    /// The lines that the file lacks.
    unrecorded: Vec<String>,
}

impl Recording {
    pub(crate) fn of(kind: &'static str) -> Self {
        let lines = RECORDED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
        let unchecked = lines.map(|line| line.rsplit_once(": ").unwrap()).collect();
        Self { kind, unchecked, unrecorded: Vec::new() }
    }

    /// Asserts that `written` equals the recorded bytes, and returns them for decoding.
    #[track_caller]
    pub(crate) fn check_bytes(&mut self, name: &str, written: impl AsRef<[u8]>) -> Bytes {
        let written = written.as_ref();
        match self.unchecked.remove(name) {
            Some(recorded) => assert_eq!(hex(written), recorded, "{} {name}", self.kind),
            None => self.unrecorded.push(line(self.kind, name, written)),
        }
        Bytes::copy_from_slice(written)
    }

    /// Asserts that a payload is encoded as the recorded bytes, and that they decode to the same value.
    #[track_caller]
    pub(crate) fn check_body<T: Serialize + DeserializeOwned>(&mut self, name: &str, value: &T) {
        let recorded = self.check_bytes(name, encode_body(value).unwrap());
        // Compared as JSON, because not every wire type implements `PartialEq`.
        assert_eq!(json!(decode_body::<T>(&recorded).unwrap()), json!(value), "{} {name}", self.kind);
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert!(self.unrecorded.is_empty(), "recorded.txt lacks:\n{}", self.unrecorded.join("\n"));
            assert!(self.unchecked.is_empty(), "unchecked {} lines: {:?}", self.kind, self.unchecked.keys());
        }
    }
}

/// A line in the format of the file.
pub(crate) fn line(kind: &str, name: &str, bytes: &[u8]) -> String {
    format!("{kind} {name}: {}", hex(bytes))
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    bytes.iter().for_each(|byte| write!(text, "{byte:02x}").unwrap());
    text
}
