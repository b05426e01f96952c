//! The member list that this server sends to emitters and new servers when they link, before gossip could reach them.

use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::base::ids::NodeId;
use crate::peers::peer::Peer;
use crate::quic::wire::{Header, MemberRecord, decode_body, encode_frame};

#[derive(Default)]
pub(crate) struct Directory {
    frames: ArcSwap<Frames>,
    /// The peers of the emitters that have linked to this server.
    emitters: Mutex<Vec<Weak<Peer>>>,
    /// Receives the member list of another server, with the id of that server. Set before the first link.
    pub(crate) received: OnceLock<mpsc::Sender<(NodeId, Vec<MemberRecord>)>>,
}

#[derive(Default)]
struct Frames {
    /// Incremented on each change.
    version: u64,
    for_emitters: Bytes,
    /// Includes the servers that may return, for which a new server has to queue messages.
    for_servers: Bytes,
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

    /// Sets the member list for emitters. The list for new servers also includes the members that are `away`.
    pub(crate) fn set(&self, mut members: Vec<MemberRecord>, away: Vec<MemberRecord>) {
        let encode = |members: &mut Vec<MemberRecord>| {
            members.sort_unstable();
            encode_frame(&Header::Members, members)
        };
        let Ok(for_emitters) = encode(&mut members) else { return };
        members.extend(away);
        let Ok(for_servers) = encode(&mut members) else { return };
        let before = self.frames.load();
        if (&before.for_emitters, &before.for_servers) != (&for_emitters, &for_servers) {
            self.frames.store(Arc::new(Frames { version: before.version + 1, for_emitters, for_servers }));
        }
    }

    /// The frame for an emitter or a server, if it has changed since the version `seen`, which is updated.
    pub(super) fn frame(&self, for_emitter: bool, seen: &mut u64) -> Option<Bytes> {
        let frames = self.frames.load();
        let is_new = std::mem::replace(seen, frames.version) != frames.version;
        is_new.then(|| if for_emitter { &frames.for_emitters } else { &frames.for_servers }.clone())
    }

    /// Forwards a peer's member list to membership.
    pub(super) fn receive(&self, from: &Peer, payload: &Bytes) {
        if let (Some(received), Ok(members)) = (self.received.get(), decode_body(payload)) {
            // If the channel is full, the list is dropped, because gossip brings the same information later.
            let _ = received.try_send((from.id.clone(), members));
        }
    }
}
