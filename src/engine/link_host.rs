//! The functions that links call, for example with received frames.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{Directory, Engine, Gate};
use crate::base::event::Event;
use crate::base::ids::{NodeId, PeerSlot, Seq};
use crate::engine::router::Pushes;
use crate::peers::config::LinkConfig;
use crate::peers::link::{LinkHost, Load};
use crate::peers::outbox::Gap;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::{
    BroadcastHead, FrameLimits, Head, MemberRecord, RoomsPart, decode_body, encode_frame,
};
use crate::rooms::local::Update;
use crate::rooms::state::Rooms;

impl Engine {
    /// Ends all links when everything is sent, because this server leaves.
    pub(crate) fn leave(&self) {
        self.is_leaving.store(true, Ordering::Release);
        self.router.wake_links();
        self.emitters().iter().for_each(|emitter| emitter.wake.notify_one());
    }

    pub(crate) fn add_emitter(&self, emitter: &Arc<Peer>) {
        let mut emitters = self.emitters.lock();
        emitters.retain(|emitter| emitter.strong_count() > 0);
        emitters.push(Arc::downgrade(emitter));
    }

    pub(crate) fn emitters(&self) -> Vec<Arc<Peer>> {
        self.emitters.lock().iter().filter_map(std::sync::Weak::upgrade).collect()
    }

    /// Sets the list of members that emitters get. New servers also get those that are `away`.
    pub(crate) fn set_directory(&self, mut members: Vec<MemberRecord>, away: Vec<MemberRecord>) {
        let encode = |members: &mut Vec<MemberRecord>| {
            members.sort_unstable();
            encode_frame(&Head::Members, members)
        };
        let Ok(for_emitters) = encode(&mut members) else { return };
        members.extend(away);
        let Ok(for_servers) = encode(&mut members) else { return };
        let before = self.directory.load();
        if (&before.for_emitters, &before.for_servers) != (&for_emitters, &for_servers) {
            self.directory.store(Arc::new(Directory {
                version: before.version + 1,
                for_emitters,
                for_servers,
            }));
        }
    }

    /// Delivers a message to the adapters of its namespace. A late message was emitted before `late_us`. Returns whether an adapter has
    /// clients with small buffers.
    pub(crate) fn broadcast(
        &self,
        from: &NodeId,
        head: &BroadcastHead<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
        mut gate: Option<&mut Gate<'_>>,
    ) -> bool {
        let adapters = self.adapters.of(head.ns);
        self.router.in_span(head.trace, from, head.ns, "broadcast", || {
            adapters.iter().for_each(|adapter| adapter.deliver(head, payload, late_us, gate.as_deref_mut()));
        });
        if *from != self.router.id {
            let counters = &self.router.counters;
            count(if adapters.is_empty() { &counters.no_namespace } else { &counters.delivered }, 1);
        }
        adapters.iter().any(|adapter| adapter.has_small_buffers())
    }
}

impl LinkHost for Engine {
    fn rooms(&self) -> &Rooms {
        &self.router.rooms
    }

    fn config(&self) -> &LinkConfig {
        &self.link
    }

    fn limits(&self) -> FrameLimits {
        self.router.config.limits
    }

    fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Acquire)
    }

    fn load(&self) -> Option<&Load> {
        self.load.get()
    }

    fn deliver(&self, from: &Arc<Peer>, head: &Head<'_>, payload: Bytes, late_us: Option<u64>) -> bool {
        match head {
            Head::Broadcast(head) => {
                let deliver = |payload: &Bytes, gate: Option<&mut Gate<'_>>| {
                    if from.slot == PeerSlot::EMITTER {
                        self.taps.copy(Some(&from.id), head, payload);
                    }
                    self.broadcast(&from.id, head, payload, late_us, gate)
                };
                #[cfg(feature = "events")]
                return self.receive(from, head, &payload, late_us, deliver);
                #[cfg(not(feature = "events"))]
                return deliver(&payload, None);
            }
            Head::Request(head) => {
                if let Some(me) = self.me.upgrade() {
                    me.request(Some(from), head, &payload, late_us);
                }
            }
            Head::Await { until_us } => self.tell(Some(from), &Head::Knows { until_us: *until_us }),
            Head::Members => {
                if let (Some(told), Ok(members)) = (self.told_members.get(), decode_body(&payload)) {
                    // If the channel is full, the list is dropped, because gossip brings the same information later.
                    let _ = told.try_send((from.id.clone(), members));
                }
            }
            _ => self.heard(Some(from), head, &payload),
        }
        false
    }

    fn gossip(&self, from: &Peer, message: Bytes) {
        // Answers go to the address of the link: several servers may advertise the same one, for example before they have a network.
        let addr = from.link().map_or(from.advertise, |link| link.remote());
        let taken = self.gossip.get().is_some_and(|gossip| gossip.try_send((addr, message)).is_ok());
        if !taken {
            count(&self.router.counters.gossip_drops, 1);
        }
    }

    fn survey(&self, from: &Arc<Peer>, message: Bytes) {
        if self.surveys.get().is_none_or(|surveys| surveys.try_send((Arc::clone(from), message)).is_err()) {
            count(&self.router.counters.survey_drops, 1);
        }
    }

    fn interest(&self, from: &Peer, part: RoomsPart, rooms: Update) {
        let (router, limit) = (&self.router, self.router.config.max_rooms_per_peer);
        let (complete, has_too_many) =
            router.rooms.routes.interest(from.slot, part, rooms, &Pushes::new(router));
        router.caught_up(from.slot, complete);
        if has_too_many {
            tracing::warn!(node = %router.id, peer = %from.id, limit,
                "a server has more rooms than max_rooms_per_peer: it gets every broadcast");
        }
    }

    fn synced(&self, peer: &Peer) {
        self.router.event(Event::LinkSynced { peer: peer.id.clone() });
    }

    fn lost(&self, peer: &Arc<Peer>, gap: &Gap, outgoing: bool) {
        self.router.lost(peer, gap, (!outgoing).then(|| self.clients()));
        // There may have been requests among lost frames to the peer. Among frames from it, there may have been answers to any request that
        // was sent.
        let until = if outgoing { Seq(gap.numbers.end.saturating_sub(1)) } else { peer.reached() };
        self.lost_answers(peer, until);
        #[cfg(feature = "events")]
        if outgoing {
            self.replay_copies_lost();
        } else if gap.frames > 0 {
            self.replay_gap();
        }
        if !outgoing {
            let _ = self.requests.serving.cancel_all(peer);
        }
    }

    fn jumped(&self) {
        #[cfg(feature = "events")]
        self.replay_clock_jumped();
    }

    fn members(&self, for_emitter: bool, seen: &mut u64) -> Option<Bytes> {
        let directory = self.directory.load();
        let is_new = std::mem::replace(seen, directory.version) != directory.version;
        is_new.then(|| if for_emitter { &directory.for_emitters } else { &directory.for_servers }.clone())
    }
}
