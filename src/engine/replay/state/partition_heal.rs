//! Handles the end of a partition (pure). Client positions on each side have advanced past the other side's messages, so the members of
//! those messages' rooms are told of a loss.

use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::ReplayState;
use crate::engine::replay::backfill::rounds::Input;
use crate::engine::replay::boundary::PeerView;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Cause, PendingRoomList};
use crate::engine::replay::verdict::{Incomplete, Loss};
use crate::engine::router::Replica;

/// A message from this long before a link's last one, in microseconds, may have had no responsive replica, or have waited for a late join.
const UNSENT_US: u64 = 5_000_000;
/// Within this time after it has joined, in microseconds, a new server knows of all others.
const MEETING_US: u64 = 1_000_000;
/// Within this time after its start, in microseconds, even a slow server has found the cluster, unless a partition has hidden it.
const STARTING_US: u64 = 5_000_000;

impl PeerView<'_> {
    /// Whether both servers were past their start when this one found the peer, as at the end of a partition. The crash of a new server
    /// must not count as a possible split, or a crash loop would reload all clients.
    pub(super) fn was_met_late(&self) -> bool {
        self.added_us.min(self.age_when_added_us) > STARTING_US && self.extensions.is_some()
    }
}

impl ReplayState {
    /// Messages of a server were lost on its link.
    pub(crate) fn on_link_gap(&mut self, from: &PeerView<'_>) {
        let now = self.now();
        self.ledger.set_linked(from.id, from.is_linked(), now);
        if self.ledger.is_returning(from.id) {
            self.ask_for_rooms(from.id);
        } else {
            self.report_gap();
        }
    }

    /// This server and a peer were both active before they knew of each other.
    pub(super) fn on_split(&mut self, from: &PeerView<'_>, now: Stamp) {
        if !self.ledger.is_alive(from.id) {
            self.ledger.record(Cause::Split, &[from.id], now);
            self.report_gap();
        } else if self.ledger.has_returned(from.id) {
            self.ledger.record(Cause::Returned, &[from.id], now);
            self.ask_for_rooms(from.id);
        } else if !(self.was_alone(from.added_us) && self.add_loss_to_own_rooms()) {
            self.ask_for_rooms(from.id);
        }
    }

    /// The newest message of this server to each room, for a peer that has heard it until a stamp. `None` if other rooms can be affected too.
    pub(crate) fn rooms_for(
        &self,
        peer: &PeerView<'_>,
        heard_until: Option<Stamp>,
    ) -> Option<Vec<(RoomKey, Loss)>> {
        let is_whole = heard_until
            .map_or_else(|| self.was_alone(peer.added_us), |stamp| !self.ledger.has_end_since(stamp));
        is_whole.then(|| self.log.rooms_of(self.own, heard_until.unwrap_or_default().minus_us(UNSENT_US)))?
    }

    /// A server has responded with its [rooms](Self::rooms_for).
    pub(crate) fn accept_room_list(
        &mut self,
        from: InstanceId,
        pending: PendingRoomList,
        rooms: Option<Vec<(RoomKey, Loss)>>,
    ) {
        if !self.ledger.accept_room_list(from, pending) {
            return;
        }
        let Some(mut rooms) = rooms else {
            self.record_now(Cause::Split, &[from]);
            return self.report_gap();
        };
        rooms.retain(|(room, newest)| {
            Some(newest.stamp) > pending.heard_until
                || !newest.offset.is_some_and(|it| self.log.has_reached(*room, it))
        });
        let mut rooms: Vec<_> = rooms.into_iter().map(|(room, _)| room.0).collect();
        rooms.sort_unstable();
        rooms.dedup();
        if pending.heard_until.is_none() {
            // No horizon covers the clients that are away.
            self.add_loss(&rooms, Incomplete::Lost);
            self.record_now(Cause::Alone, &[from]);
            self.apply(Input::Checkpoint);
        }
        for id in self.sessions.ids() {
            self.with_session(id, |session, cx| session.report_rooms(&rooms, cx));
        }
    }

    /// Whether this server has emitted before it joined the cluster, and has had no client, when it learned of a peer at `until_us`.
    fn was_alone(&self, until_us: u64) -> bool {
        self.serving_since_us.is_none_or(|since_us| since_us > until_us)
            && self.joined_us.is_none_or(|joined_us| {
                self.active_since_us < Some(joined_us) && until_us < joined_us + MEETING_US
            })
            && !self.ledger.has_end_since(Stamp::ZERO)
    }

    /// Records a loss in each room to which this server has emitted. Returns false if it no longer knows all of them.
    pub(super) fn add_loss_to_own_rooms(&mut self) -> bool {
        let Some(rooms) = self.log.rooms_of(self.own, Stamp::ZERO) else { return false };
        let stamp = self.add_loss(&Vec::from_iter(rooms.iter().map(|(room, _)| room.0)), Incomplete::Lost);
        self.ledger.note_copies(Replica::None, stamp);
        self.record_now(Cause::Alone, &[]);
        true
    }

    fn ask_for_rooms(&mut self, id: InstanceId) {
        let now = self.next_stamp();
        self.log.whole_after = now;
        self.ledger.await_room_list(id, now);
        self.apply(Input::Checkpoint);
    }
}
