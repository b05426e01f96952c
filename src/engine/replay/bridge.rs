//! The inputs that only a binding has: reserved stamps, and the messages that it drops.

use smallvec::SmallVec;

use super::backfill::exchange::Kind;
use super::clock::Stamp;
use super::ledger::Cause;
use super::publish::is_replayable;
use super::{Gate, Incomplete, Overflow, Replay, SessionId, room_keys};
use crate::base::ids::NamespaceId;
use crate::quic::wire::BroadcastHeader;

/// The most rooms in one report to another server.
const ROOMS_PER_REQUEST: usize = 16_384;

impl Replay {
    /// The number for a message that Node.js delivers before it publishes it. No watermark passes it until it is
    /// [released](Self::release_stamp).
    pub(crate) fn reserve_stamp(&self) -> u64 {
        self.lock().clock.reserve(self.router.clock.now_us()).0
    }

    /// The messages up to a reserved stamp are published, or have failed.
    pub(crate) fn release_stamp(&self, stamp: u64) {
        self.lock().clock.release(Stamp(stamp));
    }

    /// This server could not send a broadcast, which only its own clients have got.
    pub(crate) fn on_unsent(&self, ns: &NamespaceId, rooms: &[&str]) {
        self.record_own_unkept(ns, rooms);
        let keys = room_keys(ns, rooms);
        for peer in self.router.peers().iter().filter(|peer| peer.has_linked()) {
            for rooms in keys.chunks(ROOMS_PER_REQUEST) {
                drop(self.request(peer, Kind::Unsent(rooms.to_vec())));
            }
        }
    }

    /// An adapter that delivers by itself could not read a broadcast. Later messages may be on their way to its clients already.
    pub(crate) fn on_unreadable(&self, ns: &NamespaceId, rooms: &[&str]) {
        if self.is_enabled() {
            let mut state = self.lock();
            let rooms = room_keys(ns, rooms);
            state.record_now(Cause::Undeliverable, &[]);
            state.add_loss(&rooms, Incomplete::Lost);
            state.report_drop(&rooms, Incomplete::Lost, |_| true);
        }
    }

    /// The binding's queue has dropped a message: see [`ReplayState::on_overflow`](super::ReplayState::on_overflow). A logged message comes with its gate.
    pub(crate) fn on_overflow(
        &self,
        ns: &NamespaceId,
        header: &BroadcastHeader<'_>,
        direct: &[SessionId],
        gate: Option<&mut Gate<'_>>,
        overflow: Overflow,
    ) {
        if let Some(gate) = gate {
            gate.state.on_overflow(ns, direct, &[], overflow);
        } else if self.is_enabled() {
            let rooms = if is_replayable(header) { room_keys(ns, &header.rooms) } else { SmallVec::new() };
            self.lock().on_overflow(ns, direct, &rooms, overflow);
        }
    }
}
