//! N-API bindings for presence: cluster-wide lists of the clients in a room.

use napi::Result;
use napi_derive::napi;
use roomcast::bridge::WatchedRoom;

use super::{Namespace, failed, runtime};

#[napi]
impl Namespace {
    /// Takes the rooms whose subscription mode has changed, in JSON: see `bridge::Namespace::take_watched`.
    #[napi]
    pub fn take_watched(&self) -> String {
        self.adapter.take_watched()
    }

    /// Watches the clients in a room on all servers, or only their number. Messages about this watch contain `number`.
    #[napi]
    pub fn watch(&self, room: String, only_size: bool, number: u32, timeout_ms: u32) -> Result<NativeWatch> {
        let _runtime = runtime()?.enter();
        let watch = self.adapter.watch(&room, only_size, number, timeout_ms).map_err(failed)?;
        Ok(NativeWatch { watch: Some(watch) })
    }
}

/// A room that is watched.
#[napi]
pub struct NativeWatch {
    watch: Option<WatchedRoom>,
}

#[napi]
impl NativeWatch {
    /// Takes the changes since the last call, in JSON: see `WatchedRoom::take`.
    #[napi]
    pub fn take(&self) -> String {
        self.watch.as_ref().map_or_else(|| "[]".to_owned(), WatchedRoom::take)
    }

    /// The number of clients, for a size-only watch.
    #[napi]
    pub fn size(&self) -> f64 {
        self.watch.as_ref().map_or(0.0, |watch| watch.size() as f64)
    }

    /// Ends the watch.
    #[napi]
    pub fn close(&mut self) {
        self.watch = None;
    }
}
