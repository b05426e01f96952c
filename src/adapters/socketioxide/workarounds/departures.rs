//! Tells whether a socket has gone, so that a late join leaves no ghost.
//!
//! In socketioxide 0.18.9, a socket that is still in a middleware looks like one that has disconnected or was refused. But all its rooms
//! are removed when it goes. So it gets a hidden room in its first middleware, the mark, and has gone when that is missing.

use std::sync::Weak;
use std::time::Duration;

use socketioxide_core::Sid;
use socketioxide_core::adapter::{Room, SocketEmitter};
use tokio::time::sleep;

use crate::adapters::socketioxide::RoomcastAdapter;
use crate::adapters::socketioxide::members::{Removal, RoomMembers};
use crate::base::tasks;

/// How long a socket stays in its namespace for its disconnect handler.
pub(in crate::adapters::socketioxide) const HANDLER_TIME: Duration = Duration::from_secs(60);
/// It has the prefix of temporary rooms, so no list has it.
pub(in crate::adapters::socketioxide) const MARK: Room = Room::Borrowed("\0aside connecting");

/// Lives in a socket's extensions. The application may hold a socket for long after its disconnect, and its entries go with it.
pub(in crate::adapters::socketioxide) struct Tombstone<E: SocketEmitter>(
    pub(in crate::adapters::socketioxide) Weak<RoomcastAdapter<E>>,
);

impl<E: SocketEmitter> Drop for Tombstone<E> {
    fn drop(&mut self) {
        self.0.upgrade().inspect(|adapter| adapter.reconcile_soon());
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// socketioxide 0.18.9 never removes a socket if its disconnect handler panics, or if one of the extractors fails. So a timer does. The
    /// key is the socket's address.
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

    pub(in crate::adapters::socketioxide) fn mark(&self, sid: Sid, members: &mut RoomMembers) {
        self.local.add_all(sid, MARK);
        members.marked.insert(sid);
    }

    /// Whether the newest socket with this id has disconnected or was refused.
    pub(in crate::adapters::socketioxide) fn has_gone(&self, sid: Sid, was_connected: bool) -> bool {
        let is_past_middleware = was_connected || {
            let members = self.members.lock();
            members.known.get(&sid).is_some_and(|(_, is_past_middleware)| *is_past_middleware)
                || (members.marked.contains(&sid) && !self.local.socket_rooms(sid).contains(&MARK))
        };
        // Last, because the socket may connect at any moment.
        is_past_middleware && !self.is_local(sid)
    }

    /// Removes the marks of the sockets that have left their middlewares. With `all`, also the others: socketioxide's own `SocketRef` would
    /// show or remove them. Such a socket leaves its rooms when it is dropped, at the latest.
    pub(in crate::adapters::socketioxide) fn remove_marks(&self, all: bool) {
        let RoomMembers { marked, known, .. } = &mut *self.members.lock();
        marked.retain(|sid| {
            let is_past_middleware = self.is_local(*sid) || !self.local.socket_rooms(*sid).contains(&MARK);
            if let Some((_, flag)) = known.get_mut(sid) {
                *flag |= is_past_middleware;
            }
            if is_past_middleware || all {
                self.local.del(*sid, MARK);
            }
            !is_past_middleware && !all
        });
    }

    /// Removes the entries of dropped sockets.
    pub(in crate::adapters::socketioxide) fn forget_dropped(&self, members: &mut RoomMembers) {
        let dropped: Vec<_> = members.known.extract_if(|_, (socket, _)| socket.strong_count() == 0).collect();
        for (sid, (_, is_past_middleware)) in dropped {
            if !is_past_middleware && !self.is_local(sid) {
                self.local.del_all(sid);
                members.retain_rooms(sid, |_| false);
            }
        }
    }
}
