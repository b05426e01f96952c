//! The clients as a source of presence, and as recipients of pushed lists.

use std::sync::Arc;

use bytes::Bytes;

use super::writer::Write;
use super::{Client, Clients};
use crate::base::hash::HashSet;
use crate::bridge::Result;
use crate::engine::presence::{PresenceSource, PushedRoom, SnapshotSink};
use crate::quic::wire::BroadcastHeader;

/// The pushed lists of one client.
#[derive(Default)]
pub(super) struct Lists {
    /// Whether the client has its CONNECT packet. Before that, the application may still refuse it.
    is_connected: bool,
    /// It has the snapshot of these lists, or gets it once it is connected.
    known: Vec<Arc<PushedRoom>>,
}

impl Clients {
    /// Sets the JSON value that lists show for a client. Fails if it is too long.
    pub fn set_data(&self, number: u64, data: &[u8]) -> Result<()> {
        self.client(number).map_or(Ok(()), |client| Ok(self.table.set_data(&client, data)?))
    }

    /// A client asks for new snapshots of a presence event. It gets no deltas until it has them.
    pub fn resync(&self, number: u64, event: &str) {
        if let Some(client) = self.client(number) {
            client.sink.lists.lock().resync(&client.sink.id, |list| *list.event == *event);
        }
    }
}

impl Lists {
    pub(super) fn connect(&mut self, id: &str) {
        if !std::mem::replace(&mut self.is_connected, true) {
            self.resync(id, |_| true);
        }
    }

    pub(super) fn leave(&mut self, room: &str) {
        self.known.retain(|list| *list.room != *room);
    }

    fn resync(&mut self, id: &str, is_meant: impl Fn(&Arc<PushedRoom>) -> bool) {
        for list in self.known.extract_if(.., |list| is_meant(list)) {
            list.request_resync(id.to_owned());
        }
    }

    /// Whether the client gets a snapshot or a delta now.
    fn admit(&mut self, list: &Arc<PushedRoom>, is_snapshot: bool) -> bool {
        let is_known = self.known.iter().any(|known| Arc::ptr_eq(known, list));
        if is_snapshot && !is_known {
            self.known.push(Arc::clone(list));
        }
        self.is_connected && (is_known || is_snapshot)
    }
}

impl PresenceSource for Clients {
    fn rooms(&self) -> Vec<Arc<str>> {
        self.table.rooms()
    }

    fn list(&self, room: &str, sink: &SnapshotSink) {
        self.table.list(room, sink);
    }

    fn size(&self, room: &str) -> u64 {
        self.table.size(room)
    }

    fn push_presence(
        &self,
        list: &Arc<PushedRoom>,
        newcomers: Option<&[String]>,
        header: &BroadcastHeader<'_>,
        payload: &Bytes,
    ) {
        let Some(members) = self.table.locals.read().rooms.get(&list.room).cloned() else { return };
        let newcomers: Option<HashSet<&str>> = newcomers.map(|ids| ids.iter().map(String::as_str).collect());
        let is_recipient = |client: &&Client| {
            if newcomers.as_ref().is_some_and(|ids| !ids.contains(&*client.sink.id)) {
                return false;
            }
            // A leave that this check does not see waits for the lock, and then removes the list.
            let mut lists = client.sink.lists.lock();
            client.rooms.lock().as_ref().is_some_and(|rooms| rooms.contains_key(&list.room))
                && lists.admit(list, newcomers.is_some())
        };
        let clients: Vec<_> = members.values().filter(is_recipient).cloned().collect();
        if !self.write(&clients, Write { payload, attachments: &header.attachments, ack: None }) {
            for client in clients {
                client.sink.lists.lock().resync(&client.sink.id, |known| Arc::ptr_eq(known, list));
            }
        }
    }
}
