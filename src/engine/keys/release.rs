//! The release of a key: its clients are closed, its work ends, the application saves its state, and its disconnect handlers run. Only then is
//! the key free. So the saved state is the one that the clients had.
//!
//! Release functions take turns, because they usually share a pool of database connections. A key without a use stays in service until its
//! turn, and one task at a time waits for such a turn. So the keys with clients come first.

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::holdings::Holding;
use super::{Key, KeySettings, Keys, Phase, ReleaseReason, State};
use crate::base::scope::Scope;
use crate::base::tasks;
use crate::peers::peer::count;
use crate::quic::wire::keys::KeyId;

/// The most release functions that run at a time, apart from slow ones.
pub(super) const MAX_SAVES: usize = 64;
/// In a shutdown, the work of a key has this many drain timeouts from its start. That leaves enough for the release function before the
/// process is killed.
const SHUTDOWN_TIMEOUTS: u32 = 3;
/// A release function that takes this long causes a warning, and no longer keeps others waiting.
const SLOW_RELEASE: Duration = Duration::from_secs(10);

pub(crate) type Step<T> = Pin<Box<dyn Future<Output = T> + Send>>;
/// The result of the application's release function.
pub(crate) type Released = Step<Result<(), String>>;

/// A call of the release function. It begins late if the application is blocked.
pub(crate) struct Call {
    pub(crate) begun: Step<()>,
    pub(crate) released: Released,
}

type Turn = OwnedSemaphorePermit;

impl Keys {
    /// Call it when the server begins to close its clients. Releases the keys without a use, and returns the others with their numbers of uses,
    /// for [`release`](Self::release).
    pub(crate) fn begin_releasing(self: &Arc<Self>) -> Vec<(Key, usize)> {
        self.enter(Phase::Releasing);
        let Some(settings) = self.settings.get() else { return Vec::new() };
        let state = self.state.lock();
        let held = state.holdings.iter().filter(|(_, holding)| holding.release.is_none());
        let (used, unused): (Vec<_>, Vec<_>) = held
            .map(|(id, it)| (Key { name: Arc::clone(&it.name), id }, it.uses))
            .partition(|(_, uses)| *uses > 0);
        let (keys, running) = (Arc::clone(self), self.releases.enter());
        tasks::spawn_on(&settings.runtime, async move {
            for (key, _) in unused {
                let turn = keys.turn().await;
                keys.begin_release_in(turn, &mut keys.state.lock(), key.id, ReleaseReason::Shutdown);
            }
            drop(running);
        });
        used
    }

    /// Begins the shutdown's release of one key, unless it has begun.
    pub(crate) fn release(self: &Arc<Self>, key: &Key) {
        self.begin_release(&mut self.state.lock(), key.id, ReleaseReason::Shutdown);
    }

    /// Releases all keys, and takes no more. It waits for the application without a limit, because the next holder must not begin earlier.
    pub(crate) async fn close(self: &Arc<Self>) {
        self.enter(Phase::Closed);
        // A running release that fails would keep its key.
        let running =
            Vec::from_iter(self.state.lock().holdings.iter().filter_map(|(id, it)| it.release.and(Some(id))));
        running
            .into_iter()
            .for_each(|id| self.begin_release(&mut self.state.lock(), id, ReleaseReason::Shutdown));
        self.begin_releasing().iter().for_each(|(key, _)| self.release(key));
        self.releases.emptied().await;
        self.wake_actor();
    }

    /// How much longer the handlers and requests of a key may run: the drain timeout, or the rest of their time in a shutdown.
    pub(crate) fn work_time(&self) -> Duration {
        let Some(KeySettings { drain_timeout, .. }) = self.settings.get() else { return Duration::ZERO };
        let since_ms = self.state.lock().closing_since_ms;
        let elapsed = since_ms.map(|since_ms| Duration::from_millis(self.router.clock.now_ms() - since_ms));
        let of_shutdown =
            elapsed.map(|elapsed| drain_timeout.saturating_mul(SHUTDOWN_TIMEOUTS).saturating_sub(elapsed));
        of_shutdown.unwrap_or_default().max(*drain_timeout)
    }

    /// Whether a release of the shutdown has cut work off, or its release function has failed.
    pub(crate) fn has_lost_work(&self) -> bool {
        self.has_lost_work.load(Ordering::Acquire)
    }

    /// Releases a key as rebalancing does, so that its clients reconnect after the save.
    pub(crate) fn move_key(self: &Arc<Self>, key: &str) {
        self.begin_release(&mut self.state.lock(), KeyId::of(key), ReleaseReason::Rebalance);
    }

    pub(super) fn release_all(self: &Arc<Self>, reason: ReleaseReason) {
        let mut state = self.state.lock();
        for key in Vec::from_iter(state.holdings.iter().map(|(key, _)| key)) {
            self.begin_release(&mut state, key, reason);
        }
    }

    /// Releases as many idle keys as there are free turns.
    pub(super) fn release_idle(self: &Arc<Self>) {
        let Some(settings) = self.settings.get() else { return };
        let idle_ms = u64::try_from(settings.idle_time.as_millis()).unwrap_or(u64::MAX);
        let mut state = self.state.lock();
        let idle = state.holdings.idle(self.router.clock.now_ms(), idle_ms);
        // A request may have waited for the claim, and not have run yet.
        let idle: Vec<_> =
            idle.filter(|key| !state.waiters.contains(*key)).take(self.turns.available_permits()).collect();
        for key in idle {
            let Ok(turn) = Arc::clone(&self.turns).try_acquire_owned() else { return };
            self.begin_release_in(Some(turn), &mut state, key, ReleaseReason::Idle);
        }
    }

    pub(super) fn begin_release(self: &Arc<Self>, state: &mut State, id: KeyId, reason: ReleaseReason) {
        self.begin_release_in(None, state, id, reason);
    }

    fn begin_release_in(
        self: &Arc<Self>,
        turn: Option<Turn>,
        state: &mut State,
        id: KeyId,
        reason: ReleaseReason,
    ) {
        let (Some(settings), Some(holding)) = (self.settings.get(), state.holdings.get(id)) else { return };
        let key = Key { name: Arc::clone(&holding.name), id };
        let (scope, disconnects) = (holding.scope.clone(), holding.disconnects.clone());
        let is_used = holding.uses > 0;
        if reason == ReleaseReason::Conflict && holding.release != Some(reason) {
            *self.router.counters.last_key_conflict_ms.lock() = Some(self.router.clock.uptime_ms());
            count(&self.router.counters.key_conflicts, 1);
            if self.conflict_warning.is_due() {
                tracing::warn!(node = %self.router.id, key = ?key.name,
                    "another process has taken a key of this one, or none can rule that out after a pause, so its unsaved changes are \
                     lost; the metric roomcast_key_conflicts_total counts further keys");
            }
        }
        if !state.holdings.begin_release(id, reason) {
            return;
        }
        scope.closing().cancel();
        let (keys, running) = (Arc::clone(self), self.releases.enter());
        let turn = turn.filter(|_| !is_used);
        tasks::spawn_on(&settings.runtime, async move {
            keys.run_release(&key, [&scope, &disconnects], is_used, turn).await;
            keys.release_idle();
            drop(running);
        });
    }

    async fn run_release(
        &self,
        key: &Key,
        [scope, disconnects]: [&Scope; 2],
        is_used: bool,
        mut turn: Option<Turn>,
    ) {
        let Some(KeySettings { host, drain_timeout, .. }) = self.settings.get() else { return };
        let reason_in = |state: &State| state.holdings.get(key.id).and_then(|holding| holding.release);
        // A stall of this process does not count.
        let after = |time| self.router.clock.active.timeout(time, pending::<()>());
        if is_used {
            host.close_clients(&key.name, disconnects);
        }
        let is_cut_off = scope.end(after(self.work_time())).await > 0;
        self.state.lock().holdings.renew_scope(key.id);
        loop {
            let turn = if turn.is_some() { turn.take() } else { self.turn().await };
            let is_in_doubt = |it: &Holding| it.is_in_doubt && it.release != Some(ReleaseReason::Conflict);
            tasks::until(&self.table_changed, || {
                !self.current_state().holdings.get(key.id).is_some_and(is_in_doubt)
            })
            .await;
            let Some(reason) = reason_in(&self.state.lock()) else { return };
            // No move is worth the work that still runs.
            let is_saved = !(is_cut_off && reason == ReleaseReason::Rebalance)
                && self.save(key, reason, turn).await.is_ok();
            if reason == ReleaseReason::Shutdown && (is_cut_off || !is_saved) {
                self.has_lost_work.store(true, Ordering::Release);
            }
            let is_dropped = is_saved || !reason.can_wait();
            if is_dropped {
                self.state.lock().holdings.mark_dropped(key.id);
            }
            if disconnects.end(after(*drain_timeout)).await > 0 && self.slowness_warning.is_due() {
                tracing::warn!(node = %self.router.id, key = ?key.name,
                    "a key is freed while its disconnect handlers still run: raise ROOMCAST_DRAIN_TIMEOUT if they need more time");
            }
            let mut state = self.state.lock();
            if is_dropped {
                state.holdings.remove(key.id);
            } else if reason_in(&state) == Some(reason) {
                state.holdings.cancel_release(key.id, self.router.clock.now_ms());
            } else {
                continue;
            }
            self.note_change(&mut state, key.id);
            return state.waiters.wake(Some(key.id));
        }
    }

    /// Never `None`, because the semaphore stays open.
    async fn turn(&self) -> Option<Turn> {
        Arc::clone(&self.turns).acquire_owned().await.ok()
    }

    /// Runs the release function.
    async fn save(&self, key: &Key, reason: ReleaseReason, turn: Option<Turn>) -> Result<(), String> {
        let Some(KeySettings { host, .. }) = self.settings.get() else { return Ok(()) };
        let (node, name) = (&self.router.id, &key.name);
        let Call { begun, mut released } = host.release(name, reason);
        begun.await;
        let in_time = self.router.clock.active.timeout(SLOW_RELEASE, &mut released).await;
        drop(turn);
        if in_time.is_none() && self.slowness_warning.is_due() {
            tracing::warn!(%node, key = ?name,
                "the release function has not ended, so the key's clients and a shutdown wait: give its calls a timeout");
        }
        let result = match in_time {
            Some(result) => result,
            None => released.await,
        };
        result.inspect_err(|error| {
            count(&self.router.counters.key_release_failures, 1);
            if !reason.can_wait() {
                tracing::warn!(%node, key = ?name, reason = reason.name(), error, "the release function has failed, and the key is freed regardless");
            } else if self.failure_warning.is_due() {
                tracing::warn!(%node, key = ?name, reason = reason.name(), error, "the release function has failed, so the key stays in this process");
            }
        })
    }
}
