//! The sessions of a server: see [`bridge::SessionTable`].

use std::collections::HashSet;

use pyo3::prelude::*;
use roomcast::bridge;

#[pyclass(frozen)]
pub(crate) struct SessionTable(pub(crate) bridge::SessionTable);

#[pymethods]
impl SessionTable {
    fn open(&self) -> u64 {
        self.0.open()
    }

    fn end(&self, session: u64) {
        self.0.end(session);
    }

    fn set_exempt(&self, session: u64, is_exempt: bool) {
        self.0.set_exempt(session, is_exempt);
    }

    fn mark_stale(&self, sessions: HashSet<u64>) {
        self.0.mark_stale(&sessions);
    }

    fn claim(&self, session: u64) -> bool {
        self.0.claim(session)
    }
}
