//! The member list that this server sends to emitters and new servers when they link, before gossip could reach them.
//!
//! Invariant: a server that seems dead is listed for a limited time, however often the list is passed from one new server to the next.

use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::base::ids::{NodeId, PeerSlot};
use crate::peers::peer::Peer;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{Header, MemberRecord, decode_body, encode_frame};

/// A server in a member list. If it seems dead, this includes how long it may still be listed, in milliseconds.
pub(crate) type ListedMember = (MemberRecord, Option<u64>);

#[derive(Default)]
pub(crate) struct Directory {
    list: ArcSwap<List>,
    /// The peers of the emitters that have linked to this server.
    emitters: Mutex<Vec<Weak<Peer>>>,
    /// Receives the member list of another server, with the id of that server. Set before the first link.
    pub(crate) received: OnceLock<mpsc::Sender<(NodeId, Vec<ListedMember>)>>,
}

#[derive(Default)]
struct List {
    /// Incremented on each change.
    version: u64,
    members: Vec<MemberRecord>,
    /// The servers that seem dead but may return, for which a new server has to queue messages, and until when each is listed.
    away: Vec<(MemberRecord, u64)>,
}

impl Directory {
    pub(crate) fn add_emitter(&self, emitter: &Arc<Peer>) {
        let mut emitters = self.emitters.lock();
        emitters.retain(|emitter| emitter.strong_count() > 0);
        emitters.push(Arc::downgrade(emitter));
    }

    pub(crate) fn emitters(&self) -> Vec<Arc<Peer>> {
        self.emitters.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Sets the member list. Only servers get the members that are `away`, each until its time.
    pub(crate) fn set(&self, mut members: Vec<MemberRecord>, mut away: Vec<(MemberRecord, u64)>) {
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
        let away =
            list.away.iter().filter(|(_, until_ms)| to.slot != PeerSlot::EMITTER && now_ms < *until_ms);
        let away = away.map(|(member, until_ms)| (member, Some(until_ms - now_ms)));
        let listed = list.members.iter().map(|member| (member, None)).chain(away);
        if to.knows(Extension::MemberTtl) {
            encode_frame(&Header::Members, &listed.collect::<Vec<_>>()).ok()
        } else {
            encode_frame(&Header::Members, &listed.map(|(member, _)| member).collect::<Vec<_>>()).ok()
        }
    }

    /// Forwards a peer's member list to membership.
    pub(super) fn receive(&self, from: &Peer, payload: &Bytes) {
        let members = if from.knows(Extension::MemberTtl) {
            decode_body(payload)
        } else {
            let without_ttl = |members: Vec<_>| members.into_iter().map(|member| (member, None)).collect();
            decode_body(payload).map(without_ttl)
        };
        if let (Some(received), Ok(members)) = (self.received.get(), members) {
            // If the channel is full, the list is dropped, because gossip brings the same information later.
            let _ = received.try_send((from.id.clone(), members));
        }
    }
}
