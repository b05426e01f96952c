//! Keys: at most one process of the cluster holds each, and gets all its clients and requests.
//!
//! The [`actor`] owns the table of [`claims`], in which the servers agree on the holders. This file has the application's side: the
//! [`holdings`] with their uses. A request finds its holder with a [`search`], which also [spreads](spread) the keys. A [`release`] ends a
//! holding.
//!
//! Invariant: a key is among the holdings only while the claim table holds it, apart from the moment after its adoption. It leaves them at
//! the end of its release.

pub(crate) mod actor;
mod claims;
mod doubt;
mod electorate;
mod holdings;
pub(crate) mod release;
pub(crate) mod search;
mod spread;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::Addr;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};

use self::actor::{KeyActor, Wake};
use self::claims::{ClaimTable, Status, Wish};
use self::doubt::Pause;
pub use self::holdings::ReleaseReason;
use self::holdings::{Holding, Holdings, Proof};
use self::release::{Call, MAX_SAVES};
use self::search::Waiters;
use super::router::Router;
use super::stats::counters::Warning;
use crate::base::hash::HashSet;
use crate::base::ids::InstanceId;
use crate::base::scope::{Scope, Work};
use crate::base::tasks;
use crate::peers::peer::count;
use crate::quic::wire::keys::{KeyId, Role};

/// The longest key, in bytes of UTF-8.
pub(crate) const MAX_KEY_BYTES: usize = 256;

/// How long a shutdown waits for the other servers to learn of it, before it closes the clients that it forwards to them.
const ANNOUNCE_TIME: Duration = Duration::from_millis(250);

/// Why a key has no holder for a request or a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The key is empty or too long.
    #[error("invalid key: expected 1 to {MAX_KEY_BYTES} bytes")]
    Invalid,
    /// The holder was silent or releasing the key for 20 s, or this server reached too few others for a claim.
    #[error("no holder of the key has answered in time")]
    Timeout,
    /// 10,000 requests wait for their holders already.
    #[error("too many requests wait for the holders of their keys")]
    Busy,
    /// This process holds 100,000 keys, and cannot release any.
    #[error("the server holds too many keys")]
    Full,
    /// This server shuts down.
    #[error("the server is closing")]
    Closing,
    /// The key cannot be adopted, because it is in use.
    #[error("the key is held by another process, or being released: adopt only a new one")]
    Taken,
    /// The node has keys already.
    #[error("keys belong to the cluster, so a process sets them up only once")]
    Repeated,
    /// The function of [`key_of_async`](crate::KeysBuilder::key_of_async) has failed, or taken 20 s.
    #[error("the lookup of the key has failed")]
    Lookup,
}

impl KeyError {
    /// The HTTP status of a request that fails with this error.
    pub(crate) fn status(self) -> u16 {
        if self == Self::Invalid { 400 } else { 503 }
    }
}

/// A valid key.
#[derive(Debug, Clone)]
pub(crate) struct Key {
    pub(crate) name: Arc<str>,
    id: KeyId,
}

impl Key {
    pub(crate) fn new(name: &str) -> Result<Self, KeyError> {
        let is_valid = (1..=MAX_KEY_BYTES).contains(&name.len());
        is_valid.then(|| Self { name: name.into(), id: KeyId::of(name) }).ok_or(KeyError::Invalid)
    }
}

/// The application of a server with keys. No lock is held during these calls.
pub(crate) trait KeyHost: Send + Sync {
    /// Whether it routes requests by key, and has completed its start.
    fn takes_requests(&self) -> bool;

    /// Whether a request would have to wait for its event loop.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Whether clients can reconnect to other servers without harm.
    fn can_move_clients(&self) -> bool;

    /// The key's scope is closing. A host that cannot wait for that begins to close the key's clients and event streams now, and enters
    /// [`disconnects`](KeyUse::disconnects). Must not wait.
    fn close_clients(&self, _key: &Arc<str>, _disconnects: &Scope) {}

    /// Aborts what still uses the key, and calls the application's release function.
    fn release(&self, key: &Arc<str>, reason: ReleaseReason) -> Call;
}

pub(crate) struct KeySettings {
    pub(crate) host: Arc<dyn KeyHost>,
    pub(crate) idle_time: Duration,
    /// Whether it releases live keys to level them out.
    pub(crate) rebalances: bool,
    /// How long a release waits for the key's clients and requests.
    pub(crate) drain_timeout: Duration,
    pub(crate) runtime: Handle,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Serving,
    /// It takes a free key only for a request that no other server can take.
    Closing,
    /// It also releases a key as soon as a new client wants it.
    Releasing,
    /// It takes no key.
    Closed,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// When it has left the first phase.
    closing_since_ms: Option<u64>,
    holdings: Holdings,
    waiters: Waiters,
    /// The keys whose [`Wish`] the actor has yet to read.
    changed: HashSet<KeyId>,
    /// The total of this process's stalls at the last check, and the pause that the actor has yet to read.
    stalled_for: Duration,
    pause: Option<Pause>,
}

/// The keys of one server. It does nothing until it is [enabled](Self::enable), or another server asks it.
pub(crate) struct Keys {
    router: Arc<Router>,
    /// No other server takes a key during a shorter stall.
    resume_window: Duration,
    settings: OnceLock<KeySettings>,
    /// Set before the first link. Only the actor changes the table.
    actor: OnceLock<(Addr<KeyActor>, Arc<RwLock<ClaimTable>>)>,
    /// Taken before the table's lock.
    state: Mutex<State>,
    /// The servers whose messages have not fitted into the actor's mailbox.
    overflows: Mutex<HashSet<InstanceId>>,
    /// The running releases, and the tasks that begin further ones.
    pub(crate) releases: Scope,
    /// The turns of the release functions.
    turns: Arc<Semaphore>,
    has_lost_work: AtomicBool,
    /// Wakes [`announced`](Self::announced), and the releases that wait for the end of a doubt.
    table_changed: Notify,
    /// Set once this server knows all servers that may hold keys. No claim succeeds before.
    has_met_cluster: AtomicBool,
    has_awaited_host: AtomicBool,
    refusal_warning: Warning,
    conflict_warning: Warning,
    failure_warning: Warning,
    slowness_warning: Warning,
}

/// A client, a handler, a request or a claim of a key that this server holds. The key is not idle until all are dropped, and a release waits
/// for them.
pub(crate) struct KeyUse {
    pub(crate) keys: Arc<Keys>,
    pub(crate) key: Key,
    /// It closes when the key's release begins, and aborts when that stops waiting. The application must not serve this use afterwards.
    pub(crate) scope: Scope,
    /// The disconnect handlers of the clients that the release has closed. This closes after the release function. They then run, unless
    /// the release has failed and this server still [holds](Keys::holds) the key: they would change the state that stays.
    pub(crate) disconnects: Scope,
    _work: Work,
    is_request: bool,
    proof: Proof,
}

impl KeyUse {
    fn begin(
        keys: &Arc<Keys>,
        holdings: &mut Holdings,
        key: &Key,
        [scope, disconnects]: [Scope; 2],
        is_request: bool,
    ) -> Self {
        if holdings.get(key.id).is_some_and(|it| it.scope.is_same(&scope)) {
            holdings.begin_use(key.id, is_request);
        }
        let (keys, _work) = (Arc::clone(keys), scope.enter());
        Self { keys, key: key.clone(), scope, disconnects, _work, is_request, proof: Proof::None }
    }

    /// Call it for a client and for a successful request. At the limit, keys without one are released first.
    pub(crate) fn prove(&mut self) {
        self.proof = Proof::Service;
    }

    /// For a client that a forwarding server's shutdown has closed. If this server shuts down too, that is the first step of the key's
    /// release, which begins now. Returns whether it has.
    pub(crate) fn release_if_closing(&self) -> bool {
        let state = &mut *self.keys.state.lock();
        let is_closing = state.phase > Phase::Serving;
        if is_closing {
            self.keys.begin_release(state, self.key.id, ReleaseReason::Shutdown);
        }
        is_closing
    }
}

/// The clone is no request, but a client or a handler.
impl Clone for KeyUse {
    fn clone(&self) -> Self {
        let scopes = [self.scope.clone(), self.disconnects.clone()];
        Self::begin(&self.keys, &mut self.keys.state.lock().holdings, &self.key, scopes, false)
    }
}

impl Drop for KeyUse {
    fn drop(&mut self) {
        let holdings = &mut self.keys.state.lock().holdings;
        if holdings.get(self.key.id).is_some_and(|it| it.scope.is_same(&self.scope)) {
            holdings.end_use(self.key.id, self.is_request, self.proof, self.keys.router.clock.now_ms());
        }
    }
}

impl std::fmt::Debug for KeyUse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("KeyUse").field(&self.key.name).finish()
    }
}

impl Keys {
    pub(super) fn new(router: Arc<Router>, resume_window: Duration) -> Arc<Self> {
        Arc::new(Self {
            router,
            resume_window,
            settings: OnceLock::new(),
            actor: OnceLock::new(),
            state: Mutex::default(),
            overflows: Mutex::default(),
            releases: Scope::default(),
            turns: Arc::new(Semaphore::new(MAX_SAVES)),
            has_lost_work: AtomicBool::new(false),
            table_changed: Notify::new(),
            has_met_cluster: AtomicBool::new(false),
            has_awaited_host: AtomicBool::new(false),
            refusal_warning: Warning::default(),
            conflict_warning: Warning::default(),
            failure_warning: Warning::default(),
            slowness_warning: Warning::default(),
        })
    }

    /// Lets this server hold keys.
    pub(crate) fn enable(&self, settings: KeySettings) -> Result<(), KeyError> {
        self.settings.set(settings).map_err(|_| KeyError::Repeated)?;
        self.wake_actor();
        Ok(())
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.settings.get().is_some()
    }

    pub(crate) fn has_met_cluster(&self) -> bool {
        self.has_met_cluster.load(Ordering::Acquire)
    }

    pub(crate) fn meet_cluster(&self) {
        self.has_met_cluster.store(true, Ordering::Release);
    }

    /// Says once why this new server claims no keys yet.
    pub(crate) fn await_host(&self, host: IpAddr) {
        if self.is_enabled() && !self.has_awaited_host.swap(true, Ordering::Relaxed) {
            tracing::warn!(node = %self.router.id, %host,
                "keys wait for up to 30 s, because a server on this silent host may hold them: if the host is gone, remove it from the seeds");
        }
    }

    pub(crate) fn takes_requests(&self) -> bool {
        self.settings.get().is_some_and(|settings| settings.host.takes_requests())
    }

    /// Whether it accepts another server's request for this key. A blocked server leaves a free key to that server.
    pub(crate) fn takes_request_for(&self, key: &Key) -> bool {
        let is_blocked = self.settings.get().is_some_and(|settings| settings.host.is_blocked());
        self.takes_requests() && (!is_blocked || self.state.lock().holdings.get(key.id).is_some())
    }

    /// Takes a key that no other process can know yet, without asking.
    pub(crate) fn adopt(self: &Arc<Self>, key: &Key) -> Result<(), KeyError> {
        let mut state = self.current_state();
        match state.holdings.get(key.id) {
            Some(holding) if holding.release.is_some() || holding.is_in_doubt => return Err(KeyError::Taken),
            Some(_) => {}
            None if state.phase == Phase::Closed => return Err(KeyError::Closing),
            None if matches!(self.read(|table| table.find(key.id)), Some(Status::Held(_))) => {
                return Err(KeyError::Taken);
            }
            None if !state.holdings.has_room() => return Err(KeyError::Full),
            None => self.hold(&mut state, key),
        }
        state.holdings.begin_use(key.id, false);
        state.holdings.end_use(key.id, false, Proof::Service, self.router.clock.now_ms());
        Ok(())
    }

    /// Whether this process is the holder, which it stays until its release function has ended. False in a doubt or a conflict.
    pub(crate) fn holds(&self, key: &Key) -> bool {
        let is_held =
            |it: &Holding| !it.is_dropped && !it.is_in_doubt && it.release != Some(ReleaseReason::Conflict);
        self.current_state().holdings.get(key.id).is_some_and(is_held)
    }

    /// Sends free keys to other servers from now on.
    pub(crate) fn begin_closing(&self) {
        self.enter(Phase::Closing);
        self.wake_actor();
    }

    /// Waits until the other servers know that this one [is leaving](Self::is_leaving), but not long for a silent one.
    pub(crate) async fn announced(&self) {
        let is_known = || self.read(|table| table.electorate().has_announced_leaving()) != Some(false);
        if self.is_enabled() {
            self.router
                .clock
                .active
                .timeout(ANNOUNCE_TIME, tasks::until(&self.table_changed, is_known))
                .await;
        }
    }

    /// Whether another server with keys shuts down. The end of a connection that it has forwarded is then not the client's choice.
    pub(crate) fn is_leaving(&self, server: InstanceId) -> bool {
        self.read(|table| table.electorate().is_leaving(server)) == Some(true)
    }

    /// Takes no more keys, because the server has stopped.
    pub(crate) fn stop(&self) {
        self.enter(Phase::Closed);
    }

    /// Counts a request that gets an error instead of its holder.
    pub(crate) fn count_refusal(&self, error: KeyError) {
        count(&self.router.counters.key_refusals, 1);
        if !matches!(error, KeyError::Invalid | KeyError::Closing | KeyError::Lookup)
            && self.refusal_warning.is_due()
        {
            tracing::warn!(node = %self.router.id, %error,
                "refused a request or a claim for a key; the metric roomcast_key_refusals_total counts further ones");
        }
    }

    /// The state, with its keys in [`doubt`] if this process has just been paused. The application may run before the actor does.
    fn current_state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let total = self.router.clock.active.stalled_for();
        let stall = total - std::mem::replace(&mut state.stalled_for, total);
        if let Some(unsafe_time) = stall.checked_sub(self.resume_window) {
            state.pause.get_or_insert(Pause { unsafe_ms: 0 }).unsafe_ms += unsafe_time.as_millis() as u64;
            state.holdings.set_doubt(true);
        }
        state
    }

    fn enter(&self, phase: Phase) {
        let mut state = self.state.lock();
        state.phase = state.phase.max(phase);
        state.closing_since_ms.get_or_insert_with(|| self.router.clock.now_ms());
        state.waiters.wake(None);
    }

    fn read<T>(&self, read: impl FnOnce(&ClaimTable) -> T) -> Option<T> {
        self.actor.get().map(|(_, table)| read(&table.read()))
    }

    fn wake_actor(&self) {
        if let Some((actor, _)) = self.actor.get() {
            // With a full mailbox, the actor reads the changes ahead of its next message.
            let _ = actor.try_send(Wake);
        }
    }

    fn note_change(&self, state: &mut State, key: KeyId) {
        if state.changed.insert(key) && state.changed.len() == 1 {
            self.wake_actor();
        }
        self.router.counters.keys.store(state.holdings.len() as u64, Ordering::Relaxed);
    }

    fn hold(self: &Arc<Self>, state: &mut State, key: &Key) {
        if let Some(spare) = state.holdings.insert(key.id, Arc::clone(&key.name), self.router.clock.now_ms())
        {
            self.begin_release(state, spare, ReleaseReason::Idle);
        }
        self.note_change(state, key.id);
        state.waiters.wake(Some(key.id));
    }
}

/// The actor's side.
impl Keys {
    fn role(&self) -> Role {
        let takes_requests = self.takes_requests();
        let state = self.state.lock();
        match state.phase {
            Phase::Serving if takes_requests => Role::Serving,
            Phase::Closed if state.holdings.len() == 0 => Role::Done,
            _ => Role::Passive,
        }
    }

    fn take_pause(&self) -> Option<Pause> {
        self.current_state().pause.take()
    }

    fn end_doubt(&self) {
        let mut state = self.current_state();
        if state.pause.is_none() {
            state.holdings.set_doubt(false);
            state.waiters.wake(None);
        }
    }

    fn take_wishes(&self) -> Vec<(KeyId, Wish)> {
        let mut state = self.state.lock();
        let changed = std::mem::take(&mut state.changed);
        let wish = |key| match state.holdings.get(key) {
            Some(_) => Wish::Hold,
            None if state.phase < Phase::Closed && state.waiters.wanted(key).is_some() => Wish::Claim,
            None => Wish::Nothing,
        };
        changed.into_iter().map(|key| (key, wish(key))).collect()
    }

    fn on_won(self: &Arc<Self>, id: KeyId) {
        let mut state = self.state.lock();
        match state.waiters.take_wanted(id).filter(|_| state.phase < Phase::Closed) {
            Some(key) => self.hold(&mut state, &key),
            None => self.note_change(&mut state, id),
        }
    }
}
