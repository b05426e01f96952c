//! The request handlers that features register when the server starts.
//!
//! Handlers run on the link's reader task, so they must not block. The table holds their owners weakly, because the owners hold the `Rpc`.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Reply, Request};
use crate::peers::peer::Peer;
use crate::quic::wire::{Op, RequestHeader};

type OpHandler = Arc<dyn Fn(&Request<'_, '_>, &Reply) + Send + Sync>;
type InternalHandler = Arc<dyn Fn(&Arc<Peer>, &RequestHeader<'_>, &Bytes, &Reply) + Send + Sync>;
type RemovalHandler = Box<dyn Fn(&RequestHeader<'_>, u64) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Handlers {
    /// `None` stands for every operation that has no handler of its own.
    ops: RwLock<Vec<(Option<Op>, OpHandler)>>,
    internal: RwLock<Vec<(&'static str, InternalHandler)>>,
    removal: OnceLock<RemovalHandler>,
}

impl Handlers {
    /// Registers the handler of an operation, or with `None` the fallback for all others.
    pub(in crate::engine) fn on_op<T: Send + Sync + 'static>(
        &self,
        op: Option<Op>,
        owner: &Arc<T>,
        serve: fn(Arc<T>, &Request<'_, '_>, &Reply),
    ) {
        let owner = Arc::downgrade(owner);
        let handler: OpHandler = Arc::new(move |request, reply| {
            if let Some(owner) = owner.upgrade() {
                serve(owner, request, reply);
            }
        });
        self.ops.write().push((op, handler));
    }

    /// Registers the handler of an internal request. On the wire it is a server event with a reserved name, which a server without the handler ignores.
    pub(in crate::engine) fn on_internal<T: Send + Sync + 'static>(
        &self,
        name: &'static str,
        owner: &Arc<T>,
        serve: fn(Arc<T>, &Arc<Peer>, &RequestHeader<'_>, &Bytes, &Reply),
    ) {
        let owner = Arc::downgrade(owner);
        let handler: InternalHandler = Arc::new(move |from, header, payload, reply| {
            if let Some(owner) = owner.upgrade() {
                serve(owner, from, header, payload, reply);
            }
        });
        self.internal.write().push((name, handler));
    }

    /// Registers the observer of all leave and disconnect commands, also of this server's. It gets the time of each on this server's clock.
    #[cfg(feature = "events")]
    pub(in crate::engine) fn on_removal<T: Send + Sync + 'static>(
        &self,
        owner: &Arc<T>,
        observe: fn(&T, &RequestHeader<'_>, u64),
    ) {
        let owner = Arc::downgrade(owner);
        let _ = self.removal.set(Box::new(move |header, at_us| {
            if let Some(owner) = owner.upgrade() {
                observe(&owner, header, at_us);
            }
        }));
    }

    pub(super) fn note_command(&self, header: &RequestHeader<'_>, at_us: u64) {
        if let (Op::Leave | Op::Disconnect, Some(observe)) = (header.op, self.removal.get()) {
            observe(header, at_us);
        }
    }

    pub(super) fn of_op(&self, op: Op) -> Option<OpHandler> {
        let ops = self.ops.read();
        let find = |key| ops.iter().find(|(other, _)| *other == key);
        find(Some(op)).or_else(|| find(None)).map(|(_, handler)| Arc::clone(handler))
    }

    pub(super) fn of_internal(&self, header: &RequestHeader<'_>) -> Option<InternalHandler> {
        let (Op::ServerEvent, [name]) = (header.op, &header.names[..]) else { return None };
        self.internal.read().iter().find(|(other, _)| other == name).map(|(_, handler)| Arc::clone(handler))
    }
}
