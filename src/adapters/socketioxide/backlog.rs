//! Charges outgoing messages to the sockets' [`Backlog`]s. A message is charged before it is queued, and refunded if the socket's buffer
//! is full.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{BroadcastFlags, BroadcastOptions, SocketEmitter};
use socketioxide_core::packet::{Packet, PacketData};
use socketioxide_core::{Sid, Value};

use super::RoomcastAdapter;
use super::members::Connection;
use crate::base::hash::HashMap;
use crate::engine::backlog::{Backlog, Lease};

/// The sockets of a namespace whose sessions have a backlog.
#[derive(Default)]
pub(super) struct SocketBacklogs(RwLock<HashMap<Sid, Recipient>>);

#[derive(Clone)]
struct Recipient {
    backlog: Weak<Backlog>,
    socket: Weak<dyn Connection>,
}

/// A message that was charged to its recipients.
struct Charge {
    lease: Arc<Lease>,
    recipients: Vec<Sid>,
}

impl SocketBacklogs {
    pub(super) fn add(&self, sid: Sid, backlog: &Arc<Backlog>, socket: Weak<dyn Connection>) {
        self.0.write().insert(sid, Recipient { backlog: Arc::downgrade(backlog), socket });
    }

    /// Removes the entries of dropped sockets.
    pub(super) fn clean_up(&self) {
        self.0.write().retain(|_, recipient| recipient.socket.strong_count() > 0);
    }

    /// See [`Backlog::has_capacity`].
    pub(super) fn has_capacity(&self, sid: Sid) -> bool {
        let backlog = self.0.read().get(&sid).and_then(|recipient| recipient.backlog.upgrade());
        backlog.is_none_or(|backlog| backlog.has_capacity())
    }
}

impl<E: SocketEmitter> RoomcastAdapter<E> {
    /// Queues a packet for the selected local sockets, and enforces the limit on the total backlog.
    pub(super) fn enqueue(&self, packet: Packet, opts: BroadcastOptions) -> Result<(), Vec<SocketError>> {
        let Some(charge) = self.charge(&packet, &opts) else { return self.local.broadcast(packet, opts) };
        let queued = self.local.broadcast(packet, opts);
        if queued.is_err() {
            self.refund_full(&charge);
        }
        drop(charge);
        self.ctr.engine.backlogs.enforce();
        queued
    }

    /// Like [`enqueue`](Self::enqueue), for a packet that the sockets acknowledge.
    pub(super) fn enqueue_with_ack<T>(
        &self,
        packet: Packet,
        opts: BroadcastOptions,
        queue: impl FnOnce(Packet, BroadcastOptions) -> T,
    ) -> T {
        let charge = self.charge(&packet, &opts);
        let queued = queue(packet, opts);
        if let Some(charge) = charge {
            self.refund_full(&charge);
        }
        self.ctr.engine.backlogs.enforce();
        queued
    }

    /// Must be called before the packet is queued, because a transport may write it immediately.
    fn charge(&self, packet: &Packet, opts: &BroadcastOptions) -> Option<Charge> {
        // A client has at most one volatile message queued.
        if opts.has_flag(BroadcastFlags::Volatile) || self.backlogs.0.read().is_empty() {
            return None;
        }
        let lease = self.ctr.engine.backlogs.lease(payload_bytes(packet)?)?;
        let (recipients, known) = (self.local.sockets(opts.clone()), self.backlogs.0.read());
        for backlog in recipients.iter().filter_map(|sid| known.get(sid)?.backlog.upgrade()) {
            backlog.charge(&lease);
        }
        Some(Charge { lease, recipients })
    }

    /// socketioxide does not report which socket's queue was full, so this probes each recipient.
    fn refund_full(&self, Charge { lease, recipients }: &Charge) {
        for sid in recipients {
            // The lock is not held, because dropping the last reference to a socket runs user code.
            let Some(Recipient { backlog, socket }) = self.backlogs.0.read().get(sid).cloned() else {
                continue;
            };
            if let Some(backlog) = backlog.upgrade()
                && socket.upgrade().is_some_and(|socket| socket.is_full())
            {
                backlog.refund(lease);
            }
        }
    }
}

fn payload_bytes(packet: &Packet) -> Option<usize> {
    let (PacketData::Event(value, _) | PacketData::BinaryEvent(value, _)) = &packet.inner else {
        return None;
    };
    Some(match value {
        Value::Str(text, attachments) => {
            text.len() + attachments.iter().flatten().map(|attachment| attachment.len()).sum::<usize>()
        }
        Value::Bytes(bytes) => bytes.len(),
    })
}
