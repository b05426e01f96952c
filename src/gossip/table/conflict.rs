//! Resolves id conflicts: an earlier incarnation of this server whose clock was ahead, or another process that uses the same id (pure).
//!
//! Invariant: the local incarnation only increases.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::{MemberTable, Now, Output};
use crate::base::event::MemberState;
use crate::base::ids::{Incarnation, NodeId};
use crate::gossip::member::Conflict;

/// How long gossip may still list an earlier incarnation after another server has accepted this one.
const NEW_MS: u64 = 5_000;
/// The maximum step from the known incarnation to the new one. The step is random, because an earlier process may have done the same
/// without every server knowing.
const STEP_US: u64 = 1_000;
/// A server that knows a newer incarnation of this one closes the link immediately. So if a link established after the conflict was last
/// seen lasts this long, the newer incarnation has terminated.
const ACCEPTED_MS: u64 = 5_000;
/// Without other servers, a conflict is over when no dial in either direction has confirmed it for this long.
const UNCONFIRMED_MS: u64 = 60_000;

/// The local instance.
pub(crate) struct LocalNode {
    pub(super) id: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) is_emitter: bool,
    /// The age of the incarnation at the time 0, in microseconds.
    setup_us: u64,
    /// When another server first accepted this one. `None` until then.
    pub(super) accepted_ms: Option<u64>,
    /// When a newer incarnation of this server was last noticed.
    conflict_seen_ms: u64,
}

impl LocalNode {
    pub(crate) fn new(id: NodeId, incarnation: Incarnation, is_emitter: bool, setup_time: Duration) -> Self {
        let setup_us = u64::try_from(setup_time.as_micros()).unwrap_or(u64::MAX);
        Self { id, incarnation, is_emitter, setup_us, accepted_ms: None, conflict_seen_ms: 0 }
    }
}

impl MemberTable {
    /// The newest other process that uses the id of this server and has a newer incarnation, if one is known.
    pub(crate) fn conflict(&self) -> Option<&Conflict> {
        self.conflict.as_ref()
    }

    /// Records a newer incarnation of this server's id. Returns whether this process refuted it by adopting a higher one.
    pub(super) fn handle_conflict(
        &mut self,
        known: Incarnation,
        addr: Option<SocketAddr>,
        now: &Now<'_>,
    ) -> bool {
        let is_refuted = self.refute(known, now);
        if !is_refuted {
            self.own.conflict_seen_ms = now.ms;
            self.record_local_incarnation(known, addr);
        }
        is_refuted
    }

    /// Clears a conflict if the other servers accept this one, and refutes an earlier process's higher incarnation in gossip.
    pub(super) fn check_conflict(&mut self, newest: Option<Incarnation>, links_ms: &[u64], now: &Now<'_>) {
        let is_accepted = |&up_ms: &u64| up_ms > self.own.conflict_seen_ms && now.ms >= up_ms + ACCEPTED_MS;
        if links_ms.iter().any(is_accepted) || now.ms >= self.own.conflict_seen_ms + UNCONFIRMED_MS {
            // If the other process is still in gossip, the conflict is recorded again immediately.
            self.conflict = None;
        }
        // Otherwise the other servers would consider this instance stale.
        if let Some(newest) = newest {
            self.refute(newest, now);
        }
    }

    /// Records that an incarnation of the local id is in use. It is a conflict if it is newer than this process.
    pub(super) fn record_local_incarnation(&mut self, incarnation: Incarnation, addr: Option<SocketAddr>) {
        match &mut self.conflict {
            Some(known) if known.incarnation == incarnation => known.addr = known.addr.or(addr),
            Some(known) if known.incarnation > incarnation => {}
            _ if incarnation > self.own.incarnation => self.conflict = Some(Conflict { incarnation, addr }),
            _ => {}
        }
    }

    /// If this process has just started and `known` lies in its future, the clock went back. The process then adopts a higher incarnation,
    /// like a SWIM refutation, and restarts bootstrap. Returns whether it did.
    ///
    /// A process that started after this one does not trigger this, because its incarnation is not in the future. So two processes with the
    /// same id do not refute each other in turns.
    fn refute(&mut self, known: Incarnation, now: &Now<'_>) -> bool {
        let is_new = self.own.accepted_ms.is_none_or(|accepted_ms| now.ms - accepted_ms < NEW_MS);
        // Another process has been running for at least 1 ms when this one learns of it.
        let age_us = self.own.setup_us.saturating_add(now.ms.max(1) * 1000);
        let is_future = known.0 > self.own.incarnation.0.saturating_add(age_us);
        if !is_new || !is_future || known.0 > u64::MAX - STEP_US || self.own.is_emitter {
            return false;
        }
        let new = Incarnation(known.0 + self.rng.random_range(1..=STEP_US));
        (self.own.incarnation, self.conflict) = (new, None);
        self.end_bootstrap();
        let mut peers = (now.peers)();
        peers.iter().for_each(|instance| self.add_to_bootstrap(instance, false, now));
        self.out.push(Output::BumpIncarnation { known, new });
        // Members get new queues at once. Otherwise they would miss the broadcasts until their next link.
        peers.retain(|instance| {
            self.get(&instance.id).is_some_and(|member| member.state != MemberState::Dead)
        });
        self.out.extend(peers.into_iter().map(Output::Expect));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::table::Input;
    use crate::gossip::table::tests::{at, instance, servers, up};

    #[test]
    fn a_conflict_without_other_servers_ends_when_the_other_process_stays_silent() {
        let mut servers = servers();
        let mut has_conflict_after = |input, ms| {
            servers.handle(
                input,
                &Now { ms, addr: at(0), is_linked: &|_| false, peers: &Vec::new, can_dial: &|_| true },
            );
            servers.conflict().is_some()
        };
        let check = || Input::LocalIncarnation { newest: None, links_ms: Vec::new() };
        assert!(has_conflict_after(Input::IdConflict(Incarnation(6), None), 1_000));
        assert!(has_conflict_after(check(), 999 + UNCONFIRMED_MS));
        assert!(!has_conflict_after(check(), 1_000 + UNCONFIRMED_MS));
    }

    #[test]
    fn members_have_a_queue_again_right_after_a_new_incarnation() {
        let mut servers = servers();
        up(&mut servers, "a", 1, 1, 0);
        let peers = || vec![instance("a", 1, 1), instance("unlisted", 1, 2)];
        let now = Now { ms: 1, addr: at(0), is_linked: &|_| true, peers: &peers, can_dial: &|_| true };
        let outputs = servers.handle(Input::IdConflict(Incarnation(1_000_000), None), &now);
        assert!(
            matches!(&outputs[..], [Output::BumpIncarnation { .. }, Output::Expect(instance)] if instance.id.as_str() == "a")
        );
    }
}
