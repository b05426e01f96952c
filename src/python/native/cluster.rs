//! Queries, presence and server events.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pyo3::prelude::*;
use roomcast::bridge;
use tokio::runtime::Runtime;

use crate::failed;

/// See [`bridge::ClusterNamespace`].
#[pyclass(frozen)]
pub(crate) struct ClusterNamespace {
    pub(crate) ns: bridge::ClusterNamespace,
    pub(crate) runtime: &'static Runtime,
}

#[pymethods]
impl ClusterNamespace {
    fn count(&self, id: u64, rooms: Option<Vec<String>>, timeout_ms: Option<u64>) {
        self.with(|ns| ns.count(id, rooms, timeout_ms.map(Duration::from_millis)));
    }

    fn clients(&self, id: u64, rooms: Option<Vec<String>>, timeout_ms: Option<u64>) {
        self.with(|ns| ns.clients(id, rooms, timeout_ms.map(Duration::from_millis)));
    }

    fn watch_list(&self, room: &str, key: Option<String>) -> Watch {
        Watch(Mutex::new(Some(self.with(|ns| ns.watch_list(room, key)))))
    }

    fn watch_count(&self, room: &str) -> Watch {
        Watch(Mutex::new(Some(self.with(|ns| ns.watch_count(room)))))
    }

    fn push(&self, options: &str) -> PyResult<Subscription> {
        let push = serde_json::from_str(options).map_err(failed)?;
        Ok(Subscription { _task: self.with(|ns| ns.push(push)).map_err(failed)? })
    }

    fn emit_to_servers(&self, event: &str, data: String) -> PyResult<()> {
        self.with(|ns| ns.emit_to_servers(event, data)).map_err(failed)
    }

    fn call_servers(&self, id: u64, event: String, data: String, timeout_ms: u64) -> PyResult<()> {
        self.with(|ns| ns.call_servers(id, event, data, Duration::from_millis(timeout_ms))).map_err(failed)
    }
}

impl ClusterNamespace {
    fn with<T>(&self, call: impl FnOnce(&bridge::ClusterNamespace) -> T) -> T {
        let _runtime = self.runtime.enter();
        call(&self.ns)
    }
}

/// See [`bridge::Subscription`].
#[pyclass(frozen)]
pub(crate) struct Subscription {
    _task: bridge::Subscription,
}

/// See [`bridge::Watch`].
#[pyclass(frozen)]
pub(crate) struct Watch(Mutex<Option<bridge::Watch>>);

#[pymethods]
impl Watch {
    fn next(&self, id: u64) -> PyResult<()> {
        let watch = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        watch.as_ref().map(|watch| watch.next(id)).ok_or_else(|| failed("the watch has ended"))
    }

    fn close(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}
