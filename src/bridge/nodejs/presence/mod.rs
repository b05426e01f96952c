//! Presence watches for the binding: notifies it when a watched room's clients change on any server, and hands over the changes.
//!
//! At most one change notification per watch is outstanding. Further changes are coalesced until the binding takes them.

pub(crate) mod cache;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::task::AbortHandle;

use super::{Namespace, Result};
use crate::base::tasks;
use crate::bridge::messages::{Message, WatchChange};
use crate::engine::presence::{MAX_LONG_NAMES, MAX_WATCHES, PresenceWatch};

impl Namespace {
    /// Watches the clients in a room on all servers, or only their number. The binding is notified with `number` when the initial snapshot
    /// is complete or the timeout expires, and then on changes. Must be called in the server's runtime.
    pub fn watch(&self, room: &str, only_size: bool, number: u32, timeout_ms: u32) -> Result<WatchedRoom> {
        let engine = &self.handle.engine;
        let watch = engine.presence.watch_clients(self.handle.ns.shared_path(), room, only_size);
        let watch = watch.ok_or_else(|| {
            let long = engine.router.config.limits.max_room_bytes;
            format!(
                "the room is not watched: at most {MAX_WATCHES} rooms can be watched, and room names over {long} bytes are limited to \
                 {MAX_LONG_NAMES} bytes in total"
            )
        })?;
        let watch = Arc::new(watch);
        let (queue, receiver) = (Arc::clone(&self.queue), self.receiver);
        let (watched, is_notified) = (Arc::clone(&watch), Arc::new(AtomicBool::new(true)));
        let notified = Arc::clone(&is_notified);
        let task = tasks::spawn(async move {
            let notify =
                |change: WatchChange<'_>| queue.put(&Message::Watch { receiver, watch: number, change }, &[]);
            let missing = watched.complete(Duration::from_millis(timeout_ms.into())).await;
            notify(WatchChange::Missing(missing.iter().map(|server| server.as_str()).collect()));
            while watched.changed().await {
                // Notifies only once until the binding takes the changes.
                if !notified.swap(true, Ordering::AcqRel) {
                    notify(WatchChange::IsChanged(true));
                }
            }
            notify(WatchChange::IsOver(true));
        });
        Ok(WatchedRoom { watch, is_notified, task: task.abort_handle() })
    }
}

/// A room that the binding watches on all servers. Dropping it ends the watch.
pub struct WatchedRoom {
    watch: Arc<PresenceWatch>,
    /// Whether the binding was notified, and has not taken the changes yet.
    is_notified: Arc<AtomicBool>,
    task: AbortHandle,
}

impl WatchedRoom {
    /// Takes the changes since the last call, as a JSON list. The first call returns the clients in the room. Each change is
    /// `[key, id, hasLeft, now]`: a number for the server, the id of the client, whether the client has left since the last call, and
    /// `[server, Socket.IO server, data]` if it is in the room now, otherwise null.
    pub fn take(&self) -> String {
        self.is_notified.store(false, Ordering::Release);
        let changes = self.watch.take().into_iter().filter_map(|((key, id), change)| {
            let now = match change.now {
                // If the server of the client has just left, the next changes remove the client.
                Some(client) => {
                    let data = String::from_utf8_lossy(&client.data);
                    Some(json!([self.watch.server(key)?.as_str(), client.server, data]))
                }
                None => None,
            };
            Some(json!([key, &*id, change.has_left, now]))
        });
        serde_json::Value::from(changes.collect::<Vec<_>>()).to_string()
    }

    /// The number of clients, for a size-only watch.
    pub fn size(&self) -> u64 {
        self.is_notified.store(false, Ordering::Release);
        self.watch.size()
    }
}

impl Drop for WatchedRoom {
    fn drop(&mut self) {
        self.task.abort();
    }
}
