//! Passes the events of links, membership and the shutdown to the [`ReplayState`](super::ReplayState).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::backfill::exchange::Kind;
use super::backfill::rounds::Input;
use super::boundary::Output;
use super::ledger::Cause;
use super::{Replay, instance_of};
use crate::base::ids::{InstanceId, PeerSlot};
use crate::engine::router::Replica;
use crate::peers::peer::Peer;

impl Replay {
    /// The ledger may have inherited the crash of a server before its peer existed.
    pub(in crate::engine) fn on_peer_added(&self) {
        if self.is_enabled() {
            self.lock().output(Output::ReportCrashes);
        }
    }

    /// The [liveness](Peer::liveness) of a peer shows its end. The driver could miss that, because the peer may be retired at once.
    pub(crate) fn on_peer_ended(&self, peer: &Peer) {
        if self.is_enabled() {
            self.lock().on_peer_ended(&self.view(peer));
        }
    }

    /// A newer process has the id of an instance that has no peer any more.
    pub(crate) fn on_replaced(&self, id: InstanceId) {
        if self.is_enabled() {
            self.lock().on_replaced(id);
        }
    }

    /// Messages from another server or an emitter were lost. The connected clients that may lack one are told.
    pub(crate) fn on_gap(&self, from: &Peer) {
        let mut state = self.lock();
        if from.slot == PeerSlot::EMITTER {
            state.note_emitter_gap(instance_of(from));
        } else {
            state.record_now(Cause::LinkGap, &[instance_of(from)]);
            if let Some(contact) = state.contacts.get_mut(&instance_of(from)) {
                contact.removals_link_ms = None;
            }
        }
        if self.is_enabled() && (from.slot == PeerSlot::EMITTER || self.router.config.is_emitter) {
            state.report_gap();
        } else if self.is_enabled() {
            state.on_link_gap(&self.view(from));
        }
    }

    /// Tells the other servers of a gap in an emitter's messages. It may not reach them before they drain, or before it ends.
    pub(crate) fn relay_gap(&self, emitter: &Peer) {
        if !self.is_active.load(Ordering::SeqCst) {
            return;
        }
        for peer in self.router.peers().iter().filter(|peer| peer.has_linked()) {
            drop(self.request(peer, Kind::EmitterGap(instance_of(emitter))));
        }
    }

    /// Messages to another server were lost, so some may have no second copy.
    pub(in crate::engine) fn on_copies_lost(&self, to: &Arc<Peer>) {
        self.with_state(|state, now| {
            state.ledger.note_copies(Replica::None, now);
            state.replicas.on_gap(to);
        });
    }

    /// A server has not confirmed in time that it knows of new rooms.
    pub(in crate::engine) fn on_unordered(&self, from: &Peer) {
        if self.is_enabled() && from.slot != PeerSlot::EMITTER {
            self.lock().hold_unconfirmed(instance_of(from));
        }
    }

    /// The clock of this server or of a peer has jumped.
    pub(in crate::engine) fn on_clock_jump(&self, peer: &Peer) {
        self.lock().on_clock_jump(instance_of(peer));
    }

    /// An instance has sent a handshake after a newer one has replaced it.
    pub(crate) fn on_displaced(&self, id: InstanceId) {
        self.lock().on_displaced(id);
    }

    /// This server is ready, and has a link.
    pub(crate) fn on_joined(&self) {
        self.lock().joined_us.get_or_insert(self.router.clock.now_us());
    }

    /// This server has another incarnation now.
    pub(crate) fn renew_origin(&self, own: InstanceId) {
        self.lock().renew_origin(own);
    }

    /// This server is about to close its clients. Gives each its position as soon as possible, and begins the backup of the log.
    pub(crate) fn on_leaving(&self) {
        let mut state = self.lock();
        state.handover.is_leaving = true;
        state.apply(Input::Checkpoint);
    }
}
