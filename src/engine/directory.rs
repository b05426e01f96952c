//! The member list that this server sends to emitters and new servers when they link, before gossip could reach them. Membership also
//! publishes its DNS findings here, for replay.
//!
//! Invariant: a server that seems dead is listed for a limited time, however often the list is passed from one new server to the next.
//! A server that starts after that time queues nothing for the silent one, and so reports no loss.

use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::router::retention::Retention;
use crate::base::ids::{NodeId, PeerSlot};
use crate::peers::peer::Peer;
use crate::quic::wire::{Header, ListedMember, MemberRecord, decode_body, encode_frame};

#[derive(Default)]
pub(crate) struct Directory {
    list: ArcSwap<List>,
    /// The peers of the emitters that have linked to this server.
    emitters: Mutex<Vec<Weak<Peer>>>,
    /// No other lock is taken while this one is held.
    linked_lookup: Mutex<Option<LinkedLookup>>,
    /// Receives the member list of another server, with the id of that server. Set before the first link.
    pub(crate) received: OnceLock<mpsc::Sender<(NodeId, Vec<ListedMember>)>>,
}

/// A DNS lookup of the seeds that lists only this server and those to which it has links.
#[derive(Clone, Copy)]
pub(crate) struct LinkedLookup {
    pub(crate) began_ms: u64,
    /// Whether the DNS lists every server sooner or later, as a headless Service does.
    pub(crate) is_exhaustive: bool,
}

#[derive(Default)]
struct List {
    /// Incremented on each change.
    version: u64,
    /// Each with whether it has connected to this server.
    members: Vec<(MemberRecord, bool)>,
    /// The servers that seem dead but may return, for which a new server has to queue messages, and until when each is listed.
    away: Vec<(MemberRecord, u64)>,
}

impl Directory {
    /// `None` if the latest lookup has failed, or lists a server without a link.
    pub(crate) fn linked_lookup(&self) -> Option<LinkedLookup> {
        *self.linked_lookup.lock()
    }

    pub(crate) fn publish_lookup(&self, lookup: Option<LinkedLookup>) {
        *self.linked_lookup.lock() = lookup;
    }

    pub(crate) fn add_emitter(&self, emitter: &Arc<Peer>) {
        let mut emitters = self.emitters.lock();
        emitters.retain(|emitter| emitter.strong_count() > 0);
        emitters.push(Arc::downgrade(emitter));
    }

    pub(crate) fn emitters(&self) -> Vec<Arc<Peer>> {
        self.emitters.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Sets the member list. The members that are `away` are listed until their time.
    pub(crate) fn set(&self, mut members: Vec<(MemberRecord, bool)>, mut away: Vec<(MemberRecord, u64)>) {
        members.sort_unstable();
        away.sort_unstable();
        let before = self.list.load();
        if (&before.members, &before.away) != (&members, &away) {
            self.list.store(Arc::new(List { version: before.version + 1, members, away }));
        }
    }

    /// The frame for an emitter or a server, if the list has changed since the version `seen`, which is updated.
    pub(super) fn frame(&self, to: &Peer, seen: &mut u64, now_ms: u64) -> Option<Bytes> {
        let list = self.list.load();
        if std::mem::replace(seen, list.version) == list.version {
            return None;
        }
        let away = list.away.iter().filter(|(_, until_ms)| now_ms < *until_ms);
        let away = away.map(|(member, until_ms)| (member, Some(until_ms - now_ms)));
        // An emitter must not wait for a server that is known only from hearsay, because it may have left.
        let hearsay_ttl = (to.slot == PeerSlot::EMITTER).then_some(0);
        let members = list
            .members
            .iter()
            .map(|(member, has_connected)| (member, hearsay_ttl.filter(|_| !has_connected)));
        encode_frame(&Header::Members, &members.chain(away).collect::<Vec<_>>()).ok()
    }

    /// Forwards a peer's member list to membership.
    pub(super) fn receive(&self, from: &Arc<Peer>, payload: &Bytes, retention: Option<&Retention>) {
        if let (Some(received), Ok(mut members)) = (self.received.get(), decode_body(payload)) {
            if let Some(retention) = retention {
                // An emitter must not miss a list, so the channel only wakes membership.
                retention.receive_list(from, std::mem::take(&mut members));
            }
            // If the channel is full, the list is dropped, because gossip brings the same information later.
            let _ = received.try_send((from.id.clone(), members));
        }
    }
}
