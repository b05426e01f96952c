//! The boundary of the pure [`ReplayState`]: the lock gives it the time, and executes its outputs.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::boundary::{Output, PeerView, Time};
use super::clock::Stamp;
use super::ledger::{Observation, PossibleLoss};
use super::offset::origin_name;
use super::{Replay, ReplayState, instance_of, is_linked};
use crate::base::domain::ReplicationMode;
use crate::base::ids::InstanceId;
use crate::engine::MissingReason;
use crate::engine::stats::causes::RecentCause;
use crate::peers::liveness::Evidence;
use crate::peers::peer::Peer;

/// Dropping it executes the outputs, and then releases the lock.
pub(super) struct Locked<'a> {
    replay: &'a Replay,
    state: MutexGuard<'a, ReplayState>,
}

/// Only this file can take the lock, so no change misses the time or leaves an output behind.
pub(super) struct StateLock(parking_lot::Mutex<ReplayState>);

impl StateLock {
    pub(super) fn new(state: ReplayState) -> Self {
        Self(state.into())
    }

    /// The same as [`read`](Self::read) for a destructor, which may run while its own thread has the lock.
    pub(super) fn try_read<T>(&self, read: impl FnOnce(&ReplayState) -> T) -> Option<T> {
        self.0.try_lock_for(std::time::Duration::from_millis(100)).map(|state| read(&state))
    }

    /// For a value that does not depend on the time.
    pub(super) fn read<T>(&self, read: impl FnOnce(&ReplayState) -> T) -> T {
        read(&self.0.lock())
    }
}

impl Replay {
    pub(super) fn lock(&self) -> Locked<'_> {
        let mut state = self.state.0.lock();
        state.time = Time { us: self.router.clock.now_us(), ms: self.router.clock.now_ms() };
        Locked { replay: self, state }
    }

    /// Locks the state, and reads the current stamp.
    pub(super) fn with_state<T>(&self, change: impl FnOnce(&mut ReplayState, Stamp) -> T) -> T {
        let mut state = self.lock();
        let now = state.now();
        change(&mut state, now)
    }

    /// Notes the replication mode that other servers have reported for a peer that has never been linked.
    pub(crate) fn report_mode(&self, peer: &Peer) {
        if !peer.has_linked() {
            let is_reported = self.state.read(|state| state.ledger.was_cross_domain(instance_of(peer)));
            peer.note(Evidence::CrossDomainReported(is_reported));
        }
    }

    /// Call it with the lock, so that the state sees no view after a newer one.
    pub(super) fn view<'a>(&self, peer: &'a Peer) -> PeerView<'a> {
        // The link is set last, so a view with a link has its extensions.
        let link_ms = peer.link().filter(|_| is_linked(peer)).map(|link| link.since_ms);
        PeerView {
            id: instance_of(peer),
            name: &peer.id,
            started: Stamp(peer.incarnation.0),
            extensions: peer.extensions(),
            state: peer.state(),
            link_ms,
            liveness: peer.liveness(),
            added_us: peer.added_us,
            age_when_added_us: (self.router.incarnation.0.saturating_add(peer.added_us))
                .saturating_sub(peer.incarnation.0),
            observation: Observation {
                place: peer.place(),
                replication_mode: peer.replay.mode(),
                was_listed: peer.replay.was_in_seeds(),
            },
        }
    }
}

impl Locked<'_> {
    fn execute(&self, output: Output) {
        let Replay { router, wake, link, .. } = self.replay;
        match output {
            Output::Wake => wake.notify_one(),
            Output::Subscribe(room) => router.rooms.subscribe(room, 1),
            Output::Unsubscribe(room) => router.rooms.subscribe(room, -1),
            Output::ReportCrashes => {
                for peer in router.peers() {
                    peer.note(Evidence::CrashReported(self.ledger.has_crashed(instance_of(&peer))));
                }
            }
            Output::Mode(mode) => self.publish_mode(mode),
            Output::Explain { loss, age_us, is_warning } => {
                self.log_possible_loss(&loss, age_us / 1000, is_warning)
            }
            Output::Lagging(server) => {
                let Some(peer) = self.replay.linked_peer(server) else { return };
                tracing::warn!(
                    node = %router.id,
                    peer = %peer.id,
                    "a server has a link, but has not responded within {:?}, so clients are told \"lost\": check both for a lack of CPU time or bandwidth",
                    link.resume_window
                );
            }
        }
    }

    fn log_possible_loss(&self, loss: &PossibleLoss, until_ms_ago: u64, is_warning: bool) {
        let router = &self.replay.router;
        // A server without replay passes its horizon on too, once another one has asked.
        let is_used = self.replay.is_enabled() || self.replay.is_active.load(Ordering::SeqCst);
        if !is_used || router.config.is_emitter {
            return;
        }
        let (cause, message) = loss.cause.describe();
        let ids = if loss.servers.is_empty() { &[self.own][..] } else { &loss.servers };
        let servers: Vec<_> = ids.iter().map(|id| self.name(*id)).collect();
        let recent = RecentCause {
            kind: cause.into(),
            message: message.into(),
            servers,
            is_shared: loss.cause.is_shared(),
            age_ms: 0,
            until_age_ms: until_ms_ago,
        };
        let servers = recent.servers.join(",");
        if !router.counters.causes.lock().add(recent, router.clock.uptime_ms()) {
            return;
        }
        if is_warning {
            tracing::warn!(node = %router.id, %cause, %servers, until_ms_ago, "replays can be incomplete: {message}");
        } else {
            tracing::info!(node = %router.id, %cause, %servers, until_ms_ago, "replays can be incomplete: {message}");
        }
    }

    /// The server id for either origin of an instance. An instance that only other ledgers have named has none here.
    fn name(&self, origin: InstanceId) -> String {
        let Replay { router, directory, .. } = self.replay;
        let ids = origin.origins();
        let own = ids.contains(&self.own).then_some(&router.id);
        if let Some(name) = own.or_else(|| ids.iter().find_map(|id| self.ledger.name(*id))) {
            return name.to_string();
        }
        let peer =
            router.peers().into_iter().chain(directory.emitters()).find(|it| ids.contains(&instance_of(it)));
        peer.map_or_else(|| format!("#{}", origin_name(origin)), |peer| peer.id.to_string())
    }

    fn publish_mode(&self, mode: ReplicationMode) {
        let Replay { router, directory, .. } = self.replay;
        if mode == ReplicationMode::Fenced {
            tracing::error!(node = %router.id, "flushes of this server fail, and returning clients are told \"lost\": {}", MissingReason::Fenced);
        } else if router.is_fenced() {
            tracing::warn!(node = %router.id, "this server is no longer fenced");
        }
        router.announce_replication_mode(mode);
        directory.emitters().iter().for_each(|emitter| emitter.wake.notify_one());
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        for output in self.state.take_outputs() {
            self.execute(output);
        }
    }
}

impl Deref for Locked<'_> {
    type Target = ReplayState;

    fn deref(&self) -> &ReplayState {
        &self.state
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut ReplayState {
        &mut self.state
    }
}
