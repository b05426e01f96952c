//! Finds the holder of a key for a client, a request or a claim, and waits while there is none.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::claims::Status;
use super::holdings::Proof;
use super::{Key, KeyError, KeyUse, Keys, Phase, ReleaseReason, State};
use crate::base::hash::HashMap;
use crate::base::ids::InstanceId;
use crate::quic::wire::keys::KeyId;

/// How long a request waits for a holder. It outlasts the keys of a silent server, and equals the official client's connect timeout.
pub(crate) const WAIT_MS: u64 = 20_000;
/// The most searches that wait at a time. Further ones fail.
pub(crate) const MAX_WAITING: usize = 10_000;
/// A search looks again after a pause that doubles from the first to the last value, because a claim can yield to one that this server never
/// hears of. The first is also the shortest interval between two claims of a key.
const FIRST_PAUSE_MS: u64 = 10;
const LAST_PAUSE_MS: u64 = 250;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// An HTTP request, which a closing server serves until the key's turn.
    Request,
    /// A handshake or a WebSocket, for which a closing server releases the key at once.
    Client,
    /// The application only wants to know whether this process is the holder.
    Claim,
}

#[derive(Debug)]
pub(crate) enum Place {
    Here(KeyUse),
    /// Only a hint: that server checks again.
    Elsewhere(InstanceId),
}

/// The waiting searches, by key.
#[derive(Default)]
pub(super) struct Waiters {
    keys: HashMap<KeyId, Waiting>,
    len: usize,
}

struct Waiting {
    key: Key,
    /// Each search has a receiver.
    changed: watch::Sender<()>,
    /// When a search last wanted this server to claim the key, unless that claim has won.
    wanted_ms: Option<u64>,
}

impl Waiters {
    /// Wakes the searches for a key, or with `None` all.
    pub(super) fn wake(&self, key: Option<KeyId>) {
        let wake = |waiting: &Waiting| waiting.changed.send_replace(());
        match key {
            Some(key) => self.keys.get(&key).into_iter().for_each(wake),
            None => self.keys.values().for_each(wake),
        }
    }

    pub(super) fn contains(&self, key: KeyId) -> bool {
        self.keys.contains_key(&key)
    }

    pub(super) fn wanted(&self, key: KeyId) -> Option<&Key> {
        self.keys.get(&key).filter(|waiting| waiting.wanted_ms.is_some()).map(|waiting| &waiting.key)
    }

    pub(super) fn take_wanted(&mut self, key: KeyId) -> Option<Key> {
        let waiting = self.keys.get_mut(&key)?;
        waiting.wanted_ms.take().map(|_| waiting.key.clone())
    }
}

/// Dropping it ends the claim that only this search has wanted.
pub(crate) struct Search {
    keys: Arc<Keys>,
    key: Key,
    purpose: Purpose,
    /// Whether a free key may go to an emptier server.
    spreads: bool,
    /// The servers that have declined the request. They are not offered a free key again, unless this server cannot take it either.
    declined: Vec<InstanceId>,
    deadline_ms: u64,
    pause_ms: u64,
    /// Set once it has had to wait.
    changed: Option<watch::Receiver<()>>,
}

impl Keys {
    pub(crate) fn search(self: &Arc<Self>, key: Key, purpose: Purpose) -> Search {
        let deadline_ms = self.router.clock.now_ms() + WAIT_MS;
        let spreads = purpose != Purpose::Claim;
        Search {
            keys: Arc::clone(self),
            key,
            purpose,
            spreads,
            declined: Vec::new(),
            deadline_ms,
            pause_ms: FIRST_PAUSE_MS,
            changed: None,
        }
    }

    /// Whether this process holds the key, after a claim if it was free. That renews its idle time.
    pub(crate) async fn claim(self: &Arc<Self>, key: Key) -> Result<bool, KeyError> {
        match self.search(key, Purpose::Claim).place().await {
            Ok(Place::Here(_)) => Ok(true),
            Ok(Place::Elsewhere(_)) | Err(KeyError::Closing) => Ok(false),
            Err(error) => {
                self.count_refusal(error);
                Err(error)
            }
        }
    }
}

impl Search {
    /// Takes a free key whatever the counts: another server has chosen this one.
    pub(crate) fn stop_spreading(&mut self) {
        self.spreads = false;
    }

    pub(crate) fn note_decline(&mut self, server: InstanceId) {
        if !self.declined.contains(&server) {
            self.declined.push(server);
        }
    }

    /// Cancel safe.
    pub(crate) async fn place(&mut self) -> Result<Place, KeyError> {
        loop {
            if let Some(place) = self.look()? {
                return Ok(place);
            }
            self.pause().await?;
        }
    }

    /// The place, if it is known without a wait.
    pub(crate) fn look(&mut self) -> Result<Option<Place>, KeyError> {
        let (keys, id) = (&self.keys, self.key.id);
        let state = &mut *keys.current_state();
        if let Some(changed) = &mut self.changed {
            changed.mark_unchanged();
        }
        let is_closing = state.phase > Phase::Serving;
        if state.phase >= Phase::Releasing && self.purpose == Purpose::Client {
            keys.begin_release(state, id, ReleaseReason::Shutdown);
        }
        match state
            .holdings
            .get(id)
            .map(|it| ([it.scope.clone(), it.disconnects.clone()], it.release.is_none() && !it.is_in_doubt))
        {
            Some((scopes, true)) => {
                let is_request = self.purpose == Purpose::Request;
                let mut key_use = KeyUse::begin(keys, &mut state.holdings, &self.key, scopes, is_request);
                if self.purpose == Purpose::Claim {
                    key_use.proof = Proof::Claim;
                }
                Ok(Some(Place::Here(key_use)))
            }
            Some(_) if is_closing && self.purpose == Purpose::Claim => Err(KeyError::Closing),
            Some(_) => Ok(None),
            None => self.look_elsewhere(state),
        }
    }

    /// Waits until something may have changed. Cancel safe.
    pub(crate) async fn pause(&mut self) -> Result<(), KeyError> {
        if self.keys.router.clock.now_ms() >= self.deadline_ms {
            return Err(KeyError::Timeout);
        }
        let Some(changed) = &mut self.changed else { return self.begin_waiting() };
        if timeout(Duration::from_millis(self.pause_ms), changed.changed()).await.is_err() {
            self.pause_ms = LAST_PAUSE_MS.min(2 * self.pause_ms);
        }
        Ok(())
    }

    /// Returns when a server to which the request was offered will not answer. Cancel safe.
    pub(crate) async fn until_silent(&mut self, server: InstanceId) -> Result<(), KeyError> {
        while self.keys.read(|table| table.electorate().is_responsive(server)) == Some(true) {
            self.pause().await?;
        }
        Ok(())
    }

    fn look_elsewhere(&self, state: &mut State) -> Result<Option<Place>, KeyError> {
        let (id, is_claim) = (self.key.id, self.purpose == Purpose::Claim);
        let (_, table) = self.keys.actor.get().ok_or(KeyError::Closing)?;
        let table = table.read();
        match table.find(id) {
            _ if is_claim && state.phase > Phase::Serving => Err(KeyError::Closing),
            Status::Held(holder) if is_claim || table.electorate().is_responsive(holder) => {
                Ok(Some(Place::Elsewhere(holder)))
            }
            Status::Held(_) | Status::Claimed => Ok(None),
            Status::Free if state.phase == Phase::Serving => {
                // A claim that this server has begun goes on.
                let spreads = self.spreads && state.waiters.wanted(id).is_none();
                match spreads.then(|| table.emptier(id, &self.declined)).flatten() {
                    Some(emptier) => Ok(Some(Place::Elsewhere(emptier))),
                    None => self.want(state),
                }
            }
            Status::Free => match table.successor(id, &self.declined) {
                Some(successor) => Ok(Some(Place::Elsewhere(successor))),
                None if state.phase < Phase::Closed && self.purpose == Purpose::Request => self.want(state),
                None => Err(KeyError::Closing),
            },
        }
    }

    /// Makes the actor claim the key, once this search waits.
    fn want(&self, state: &mut State) -> Result<Option<Place>, KeyError> {
        if !state.holdings.has_room() {
            return Err(KeyError::Full);
        }
        let now_ms = self.keys.router.clock.now_ms();
        if let Some(waiting) = state.waiters.keys.get_mut(&self.key.id)
            && waiting.wanted_ms.is_none_or(|at_ms| now_ms >= at_ms + FIRST_PAUSE_MS)
        {
            waiting.wanted_ms = Some(now_ms);
            self.keys.note_change(state, self.key.id);
        }
        Ok(None)
    }

    fn begin_waiting(&mut self) -> Result<(), KeyError> {
        let waiters = &mut self.keys.state.lock().waiters;
        if waiters.len >= MAX_WAITING {
            return Err(KeyError::Busy);
        }
        waiters.len += 1;
        let new = || Waiting { key: self.key.clone(), changed: watch::Sender::default(), wanted_ms: None };
        self.changed = Some(waiters.keys.entry(self.key.id).or_insert_with(new).changed.subscribe());
        Ok(())
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        let Some(changed) = self.changed.take() else { return };
        let (state, id) = (&mut *self.keys.state.lock(), self.key.id);
        drop(changed);
        state.waiters.len -= 1;
        if state.waiters.keys.get(&id).is_some_and(|waiting| waiting.changed.is_closed())
            && state.waiters.keys.remove(&id).is_some_and(|waiting| waiting.wanted_ms.is_some())
        {
            self.keys.note_change(state, id);
        }
    }
}
