//! The keys that this server holds: their uses, their idle times and their releases (pure).

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::hash::HashMap;
use crate::base::scope::Scope;
use crate::quic::wire::keys::KeyId;

/// From this many keys on, each new one releases an idle one. Cost: about 200 bytes for each key, and its text.
pub(super) const MAX_KEYS: usize = 100_000;
/// The keys beyond [`MAX_KEYS`] that a server holds while such releases run.
const MAX_EXCESS: usize = 10_000;
/// The least idle time of a key that has only been claimed, so that a daily timer stays in one process.
const CLAIMED_IDLE_MS: u64 = 25 * 3_600_000;

/// Why a process gives a key up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum ReleaseReason {
    /// The key has had no client, request or claim for the idle time, or the process has reached its limit of keys.
    Idle,
    /// The server shuts down.
    Shutdown,
    /// Another process has taken the key during a long outage, or none can rule that out after a long pause of this one. Do not save the key's
    /// state, which may be outdated.
    Conflict,
    /// This process has clearly more keys than others, and [rebalancing](crate::KeysBuilder::rebalance) is on.
    Rebalance,
}

impl ReleaseReason {
    /// `idle`, `shutdown`, `conflict` or `rebalance`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Shutdown => "shutdown",
            Self::Conflict => "conflict",
            Self::Rebalance => "rebalance",
        }
    }

    /// Whether the key stays if the release function fails.
    pub(super) fn can_wait(self) -> bool {
        matches!(self, Self::Idle | Self::Rebalance)
    }
}

/// What a use shows about its key. A key has the highest value of its uses so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Proof {
    /// Anybody can make a server hold such a key.
    None,
    Claim,
    /// A client, a successful request or an adoption.
    Service,
}

pub(super) struct Holding {
    pub(super) name: Arc<str>,
    /// The scope of its current uses.
    pub(super) scope: Scope,
    /// See [`KeyUse::disconnects`](super::KeyUse::disconnects).
    pub(super) disconnects: Scope,
    pub(super) uses: usize,
    /// The uses that are HTTP requests.
    requests: usize,
    /// Set during its release.
    pub(super) release: Option<ReleaseReason>,
    /// Set in the last step of its release, when the application has dropped its state.
    pub(super) is_dropped: bool,
    /// Set after a pause of this process, until it knows that no other one has taken the key.
    pub(super) is_in_doubt: bool,
    /// Set if a release has failed, which rebalancing would repeat at the cost of its clients.
    is_stuck: bool,
    proof: Proof,
    idle_since_ms: u64,
}

#[derive(Default)]
pub(super) struct Holdings {
    all: HashMap<KeyId, Holding>,
    /// The keys without a use or a release, oldest first, for each [`Proof`].
    idle: [BTreeSet<(u64, KeyId)>; 3],
}

impl Holdings {
    pub(super) fn get(&self, key: KeyId) -> Option<&Holding> {
        self.all.get(&key)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (KeyId, &Holding)> {
        self.all.iter().map(|(key, holding)| (*key, holding))
    }

    /// Whether a further key may be taken.
    pub(super) fn has_room(&self) -> bool {
        self.len() < MAX_KEYS || (self.len() < MAX_KEYS + MAX_EXCESS && self.spare().is_some())
    }

    /// Adds an idle key. Returns the key that has to be released in its place.
    pub(super) fn insert(&mut self, key: KeyId, name: Arc<str>, now_ms: u64) -> Option<KeyId> {
        if self.all.contains_key(&key) {
            return None;
        }
        let spare = self.spare().filter(|_| self.len() >= MAX_KEYS);
        let (scope, disconnects, proof) = (Scope::default(), Scope::default(), Proof::None);
        self.all.insert(
            key,
            Holding {
                name,
                scope,
                disconnects,
                uses: 0,
                requests: 0,
                release: None,
                is_dropped: false,
                is_in_doubt: false,
                is_stuck: false,
                proof,
                idle_since_ms: now_ms,
            },
        );
        self.idle[0].insert((now_ms, key));
        spare
    }

    pub(super) fn remove(&mut self, key: KeyId) {
        self.change(key, |holding| holding.release = Some(ReleaseReason::Idle));
        self.all.remove(&key);
    }

    pub(super) fn begin_use(&mut self, key: KeyId, is_request: bool) {
        self.change(key, |holding| {
            holding.uses += 1;
            holding.requests += usize::from(is_request);
        });
    }

    pub(super) fn end_use(&mut self, key: KeyId, is_request: bool, proof: Proof, now_ms: u64) {
        self.change(key, |holding| {
            holding.uses -= 1;
            holding.requests -= usize::from(is_request);
            holding.proof = holding.proof.max(proof);
            holding.idle_since_ms = now_ms;
        });
    }

    /// Returns whether a release begins. A running one gets the more serious reason.
    pub(super) fn begin_release(&mut self, key: KeyId, reason: ReleaseReason) -> bool {
        let begins = self.get(key).is_some_and(|holding| holding.release.is_none());
        self.change(key, |holding| {
            holding.release =
                holding.release.into_iter().chain([reason]).max_by_key(|it| (!it.can_wait(), *it));
        });
        begins
    }

    /// Forgets the uses for which a release has stopped waiting.
    pub(super) fn renew_scope(&mut self, key: KeyId) {
        self.change(key, |holding| {
            (holding.scope, holding.disconnects) = Default::default();
            (holding.uses, holding.requests) = (0, 0);
        });
    }

    pub(super) fn set_doubt(&mut self, is_in_doubt: bool) {
        self.all.values_mut().for_each(|holding| holding.is_in_doubt = is_in_doubt);
    }

    pub(super) fn mark_dropped(&mut self, key: KeyId) {
        self.change(key, |holding| holding.is_dropped = true);
    }

    /// Keeps a key whose release has failed, for another idle time.
    pub(super) fn cancel_release(&mut self, key: KeyId, now_ms: u64) {
        self.change(key, |holding| {
            (holding.release, holding.is_stuck) = (None, true);
            holding.idle_since_ms = now_ms;
        });
    }

    /// The keys whose idle time has passed.
    pub(super) fn idle(&self, now_ms: u64, idle_ms: u64) -> impl Iterator<Item = KeyId> {
        let times_ms = [idle_ms, idle_ms.max(CLAIMED_IDLE_MS), idle_ms];
        let old = self.idle.iter().zip(times_ms).flat_map(move |(keys, idle_ms)| {
            keys.iter().take_while(move |(since_ms, _)| since_ms.saturating_add(idle_ms) <= now_ms)
        });
        old.map(|(_, key)| *key)
    }

    /// Keys that rebalancing may move: they have clients, and no request that a release could cut off. Those with the fewest go first.
    pub(super) fn movable(&self, count: usize) -> Vec<KeyId> {
        let live = self.iter().filter(|(_, it)| it.uses > 0 && it.requests == 0 && it.release.is_none());
        let live = live.filter(|(_, it)| !it.is_stuck);
        let mut live: Vec<_> = live.map(|(key, holding)| (holding.uses, key)).collect();
        live.sort_unstable();
        live.into_iter().take(count).map(|(_, key)| key).collect()
    }

    pub(super) fn is_rebalancing(&self) -> bool {
        self.all.values().any(|holding| holding.release == Some(ReleaseReason::Rebalance))
    }

    /// A timer's key goes last, because its work would run twice.
    fn spare(&self) -> Option<KeyId> {
        let order = [Proof::None, Proof::Service, Proof::Claim];
        order.iter().find_map(|proof| self.idle[*proof as usize].first()).map(|(_, key)| *key)
    }

    /// Changes a holding, and its place among the idle keys.
    fn change(&mut self, key: KeyId, change: impl FnOnce(&mut Holding)) {
        let Some(holding) = self.all.get_mut(&key) else { return };
        self.idle[holding.proof as usize].remove(&(holding.idle_since_ms, key));
        change(holding);
        if holding.uses == 0 && holding.release.is_none() {
            self.idle[holding.proof as usize].insert((holding.idle_since_ms, key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> KeyId {
        KeyId((number as u128).to_be_bytes())
    }

    #[test]
    fn at_the_limit_unproven_keys_go_first_and_used_ones_never() {
        let (mut holdings, name) = (Holdings::default(), Arc::<str>::from(""));
        for number in 0..MAX_KEYS {
            assert_eq!(holdings.insert(key(number), Arc::clone(&name), 0), None);
            holdings.begin_use(key(number), false);
        }
        assert!(!holdings.has_room());
        holdings.end_use(key(1), false, Proof::Service, 10);
        holdings.end_use(key(2), false, Proof::None, 20);
        assert_eq!([14, 15].map(|now_ms| Vec::from_iter(holdings.idle(now_ms, 5))), [vec![], vec![key(1)]]);
        for (new, spare) in [(MAX_KEYS, 2), (MAX_KEYS + 1, 1)] {
            assert!(holdings.has_room());
            assert_eq!(holdings.insert(key(new), Arc::clone(&name), 30), Some(key(spare)));
            assert!(holdings.begin_release(key(spare), ReleaseReason::Idle));
            holdings.begin_use(key(new), false);
        }
        assert!(!holdings.has_room());
        // Releases that fail leave the keys in place.
        holdings.cancel_release(key(1), 40);
        for number in (MAX_KEYS + 2..).take_while(|number| *number < MAX_KEYS + MAX_EXCESS) {
            assert!(holdings.has_room());
            holdings.insert(key(number), Arc::clone(&name), 50);
        }
        assert!(!holdings.has_room());
    }

    #[test]
    fn a_key_that_has_only_been_claimed_outlasts_a_day() {
        let mut holdings = Holdings::default();
        let uses =
            [[Proof::Claim, Proof::None], [Proof::Claim, Proof::Service], [Proof::Service, Proof::Claim]];
        for (number, proofs) in uses.into_iter().enumerate() {
            holdings.insert(key(number), "".into(), 0);
            for proof in proofs {
                holdings.begin_use(key(number), false);
                holdings.end_use(key(number), false, proof, 0);
            }
        }
        assert_eq!(Vec::from_iter(holdings.idle(24 * 3_600_000, 60_000)), [key(1), key(2)]);
        assert_eq!(holdings.idle(CLAIMED_IDLE_MS, 60_000).count(), 3);
        assert_eq!(holdings.idle(CLAIMED_IDLE_MS, CLAIMED_IDLE_MS + 1).count(), 0);
    }

    #[test]
    fn only_keys_with_clients_and_without_requests_move() {
        let mut holdings = Holdings::default();
        let uses: [&[bool]; 4] = [&[false, false], &[false, true], &[], &[false]];
        for (number, are_requests) in uses.into_iter().enumerate() {
            holdings.insert(key(number), "".into(), 0);
            are_requests.iter().for_each(|is_request| holdings.begin_use(key(number), *is_request));
        }
        assert_eq!((holdings.movable(9), holdings.movable(1)), (vec![key(3), key(0)], vec![key(3)]));
        holdings.begin_release(key(3), ReleaseReason::Rebalance);
        holdings.cancel_release(key(3), 0);
        assert_eq!(holdings.movable(9), [key(0)], "its release has failed");
    }
}
