//! How every server learns of every [removal](crate::engine::replay::removals).
//!
//! A command goes to all servers, so each records it. The removal of a single client is known only to its server, which sends it to the
//! others at once. A server copies the whole table of another one with its first backfill on each link, and after a gap.

use std::sync::Arc;

use super::exchange::Kind;
use crate::base::ids::NamespaceId;
use crate::engine::replay::removals::Removal;
use crate::engine::replay::room_id::Digest;
use crate::engine::replay::timers::Timer;
use crate::engine::replay::{Replay, instance_of};
use crate::peers::peer::Peer;
use crate::quic::wire::flags::BROADCAST;
use crate::quic::wire::{Op, RESERVED, RequestHeader};

/// About how many bytes of removals go into one message. Every server accepts a frame of 512 KiB.
const BATCH_BYTES: usize = 256 << 10;

impl Replay {
    /// Records a leave or disconnect command that was issued at a time on this server's clock. It also selects the clients that are away.
    pub(in crate::engine::replay) fn note_command(&self, header: &RequestHeader<'_>, at_us: u64) {
        let RequestHeader { op, names, to, .. } = header;
        let Ok(ns) = NamespaceId::new(to.ns) else { return };
        if !self.is_enabled() || self.router.config.is_emitter || (*op == Op::Leave && names.is_empty()) {
            return;
        }
        let digest = |room: &&str| Digest::of(&ns, Some(room));
        let (sender, only) = if to.flags & BROADCAST == 0 { (None, to.socket) } else { (to.socket, None) };
        let selected: Vec<_> =
            to.rooms.iter().chain(&only.filter(|_| to.rooms.is_empty())).map(digest).collect();
        let except = to.except.iter().filter(|room| !room.starts_with(RESERVED));
        let except: Vec<_> = except.chain(&sender).map(digest).collect();
        let rooms: Vec<_> = names.iter().filter(|_| *op == Op::Leave).map(digest).collect();

        let mut state = self.lock();
        let stamp = state.clock.epoch.plus_us(at_us);
        for removal in Removal::of_command(Digest::of(&ns, None), &selected, &except, &rooms, stamp) {
            state.removals.add(removal);
        }
    }

    /// Sends the removals of this server's clients to the other servers, unless it has just done so.
    pub(in crate::engine::replay) fn send_removals(&self) {
        let unsent = self.with_state(|state, _| {
            let is_due = state.removals.has_unsent() && state.timers.fire(Timer::Removals, state.time.ms);
            if is_due { state.removals.take_unsent() } else { Vec::new() }
        });
        let mut rest = unsent.into_iter().peekable();
        while rest.peek().is_some() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while let Some(removal) = rest.next_if(|_| bytes < BATCH_BYTES) {
                bytes += removal.bytes();
                batch.push(removal);
            }
            // A peer without a link gets them when it copies the table.
            for peer in self.router.peers().iter().filter(|peer| peer.has_linked()) {
                self.notify(peer, Kind::Removals(batch.clone()));
            }
        }
    }

    /// Copies the table of a server, unless every removal since the last copy has arrived. `None` if the response is incomplete.
    pub(in crate::engine::replay) async fn fetch_removals(&self, peer: &Arc<Peer>) -> Option<()> {
        let (id, link_ms) = (instance_of(peer), peer.link().map(|link| link.since_ms));
        let copied_on = self.state.read(|state| state.contacts.get(&id).and_then(|it| it.removals_link_ms));
        if copied_on == link_ms || !peer.has_linked() {
            return Some(());
        }
        let response = self.response_to(peer, Kind::FetchRemovals).await?;
        let mut state = self.lock();
        for removal in response.removals {
            state.removals.add(removal);
        }
        for (bucket, stamp) in response.forgotten {
            state.removals.add_forgotten(bucket, stamp);
        }
        state.contacts.entry(id).or_default().removals_link_ms = link_ms;
        Some(())
    }
}
