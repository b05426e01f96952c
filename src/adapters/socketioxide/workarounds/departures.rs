//! Removes a socket after its disconnect handler. socketioxide never does if the handler panics, or if one of its extractors fails.

use std::time::Duration;

use socketioxide_core::adapter::SocketEmitter;
use tokio::time::sleep;

use crate::adapters::socketioxide::RoomcastAdapter;
use crate::adapters::socketioxide::members::Removal;
use crate::base::tasks;

/// How long a socket stays in its namespace for its disconnect handler.
pub(in crate::adapters::socketioxide) const HANDLER_TIME: Duration = Duration::from_secs(60);

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Calls `remove` at the handler's end, or after [`HANDLER_TIME`]. The key is the socket's address.
    pub(in crate::adapters::socketioxide) fn expect_removal(
        &self,
        key: usize,
        remove: impl FnOnce() + Send + 'static,
    ) {
        let (adapter, mut members) = (self.me(), self.members.lock());
        let timer = tasks::spawn(async move {
            sleep(HANDLER_TIME).await;
            adapter.upgrade().inspect(|adapter| adapter.finish_removal(key));
        });
        members.removals.insert(key, Removal { remove: Box::new(remove), timer: timer.abort_handle() });
    }

    pub(in crate::adapters::socketioxide) fn finish_removal(&self, key: usize) {
        let removal = self.members.lock().removals.remove(&key);
        if let Some(Removal { remove, timer }) = removal {
            timer.abort();
            remove();
        }
    }
}
