//! The claim table: decides which server holds a key (pure).
//!
//! A server claims a key by asking all others. Each grants one claim at a time, and remembers it until the claimant frees the key. A claim wins
//! when its [electorate](super::electorate) suffices. Of two claims that meet, the one with the lower [`rank`] yields, and the other one waits.
//!
//! Invariant: a member that counts as synced has had all its keys and claims recorded here, up to its latest message.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::doubt::{Doubt, Pause, Watch};
use super::electorate::{Change, Electorate, Own, Sighting};
use super::holdings::MAX_KEYS;
use super::spread::Counts;
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::InstanceId;
use crate::quic::wire::keys::{KeyId, KeyMessage};

/// No server holds and claims this many keys. Cost: about 40 bytes for each key of each other server.
const MAX_REMOTE_KEYS: usize = 2 * MAX_KEYS;

pub(super) enum Input {
    /// This server's state, and the evidence about all its peers. Views are sent with this input, so it has to come regularly.
    Tick(Own, Vec<Sighting>),
    /// The evidence about one peer, ahead of its messages.
    Sighting(Sighting),
    Message(InstanceId, KeyMessage),
    /// Messages from this server may have been lost.
    Gap(InstanceId),
    Pause(Pause),
    /// What this server wants of a key from now on.
    Want(KeyId, Wish),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wish {
    Nothing,
    Claim,
    /// It has won or adopted the key.
    Hold,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Output {
    Send(InstanceId, KeyMessage),
    /// This server holds the key, until it wants something else.
    Won(KeyId),
    /// Another server holds the key too, and has taken it later.
    Conflict(KeyId),
    /// The doubt after a pause is over. A conflict has preceded this for each key that is lost.
    Certain,
    /// The result of [`ClaimTable::find`] may have changed for this key, or with `None` for any.
    Changed(Option<KeyId>),
    /// A server has announced more than [`MAX_REMOTE_KEYS`], and the rest is ignored.
    Violation,
}

/// What other servers do with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Free,
    /// A claim is open, here or elsewhere.
    Claimed,
    Held(InstanceId),
}

#[derive(Clone, Copy)]
pub(super) struct Now {
    /// Active time.
    pub(super) ms: u64,
    pub(super) unix_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interest {
    /// A claim with this number waits for this server's answer.
    Asked(u64),
    Granted(u64),
    Held {
        since_us: u64,
    },
}

#[derive(Default)]
struct Remote {
    keys: HashMap<KeyId, Interest>,
    /// During a snapshot: the keys that it has not named yet. They stay in force until its end.
    unconfirmed: Option<HashSet<KeyId>>,
}

struct Claim {
    number: u64,
    grants: HashSet<InstanceId>,
}

/// [`handle`](Self::handle) makes every change. The other methods are getters.
pub(super) struct ClaimTable {
    electorate: Electorate,
    /// This server's keys, with the Unix time in microseconds at which it took each.
    held: HashMap<KeyId, u64>,
    claims: HashMap<KeyId, Claim>,
    last_claim: u64,
    remotes: BTreeMap<InstanceId, Remote>,
    pauses: u64,
    doubt: Option<Doubt>,
    watch: Watch,
    now: Now,
    out: Vec<Output>,
}

/// Orders the claims for a key, and differently for each key.
fn rank(key: KeyId, instance: InstanceId) -> (u64, InstanceId) {
    (xxh3_64(&[&key.0[..], &instance.0].concat()), instance)
}

impl ClaimTable {
    /// A silent server keeps its keys for `window_ms`.
    pub(super) fn new(own: Own, window_ms: u64) -> Self {
        Self {
            electorate: Electorate::new(own, window_ms),
            held: HashMap::default(),
            claims: HashMap::default(),
            last_claim: 0,
            remotes: BTreeMap::new(),
            pauses: 0,
            doubt: None,
            watch: Watch::default(),
            now: Now { ms: 0, unix_us: 0 },
            out: Vec::new(),
        }
    }

    /// Processes inputs in their order, and returns the outputs to execute.
    pub(super) fn handle(&mut self, inputs: impl IntoIterator<Item = Input>, now: Now) -> Vec<Output> {
        self.now = now;
        for input in inputs {
            match input {
                Input::Tick(own, sightings) => self.tick(own, sightings),
                Input::Sighting(sighting) => {
                    self.electorate.observe(sighting, now.ms);
                    self.update_members();
                }
                Input::Message(from, message) if self.electorate.is_addressed(from) => {
                    self.receive(from, message)
                }
                Input::Gap(from) if self.electorate.is_addressed(from) => self.sync_again(from),
                Input::Pause(pause) => self.begin_doubt(pause),
                // If that server counts again, the two exchange snapshots.
                Input::Message(..) | Input::Gap(_) => {}
                Input::Want(key, wish) => self.want(key, wish),
            }
        }
        self.end_doubt();
        std::mem::take(&mut self.out)
    }

    /// The number of the open doubt.
    pub(super) fn doubt(&self) -> Option<u64> {
        self.doubt.as_ref().map(|doubt| doubt.number)
    }

    /// After an outage, two servers may hold a key. The later one keeps it.
    pub(super) fn find(&self, key: KeyId) -> Status {
        let holder = |(instance, interest)| match interest {
            Interest::Held { since_us } => Some((since_us, instance)),
            Interest::Asked(_) | Interest::Granted(_) => None,
        };
        match self.interests(key).filter_map(holder).max() {
            Some((_, instance)) => Status::Held(instance),
            None if self.claims.contains_key(&key) || self.interests(key).next().is_some() => Status::Claimed,
            None => Status::Free,
        }
    }

    /// The server to which a closing one sends the requests for a free key.
    pub(super) fn successor(&self, key: KeyId, declined: &[InstanceId]) -> Option<InstanceId> {
        self.electorate.serving().max_by_key(|instance| (!declined.contains(instance), rank(key, *instance)))
    }

    /// The server that takes a free key, because this one has clearly more.
    pub(super) fn emptier(&self, key: KeyId, declined: &[InstanceId]) -> Option<InstanceId> {
        self.counts()
            .emptier()
            .filter(|instance| !declined.contains(instance))
            .max_by_key(|instance| rank(key, *instance))
    }

    /// Claims count too.
    pub(super) fn counts(&self) -> Counts {
        let count = |server| (server, self.remotes.get(&server).map_or(0, |remote| remote.keys.len()));
        Counts {
            own: self.held.len() + self.claims.len(),
            others: self.electorate.serving().map(count).collect(),
        }
    }

    pub(super) fn electorate(&self) -> &Electorate {
        &self.electorate
    }

    fn interests(&self, key: KeyId) -> impl Iterator<Item = (InstanceId, Interest)> {
        self.remotes.iter().filter_map(move |(instance, remote)| Some((*instance, *remote.keys.get(&key)?)))
    }

    fn tick(&mut self, own: Own, sightings: Vec<Sighting>) {
        self.electorate.own = own;
        sightings.into_iter().for_each(|sighting| self.electorate.observe(sighting, self.now.ms));
        self.update_members();
        for to in Vec::from_iter(self.electorate.addressees()) {
            self.send_view(to, false);
        }
        for key in Vec::from_iter(self.claims.keys().copied()) {
            self.decide(key);
        }
    }

    fn sync_again(&mut self, member: InstanceId) {
        self.electorate.set_synced(member, false);
        self.remotes.entry(member).or_default().unconfirmed = None;
        self.update_members();
        self.send_snapshot(member, true);
    }

    /// The others may have forgotten this server's claims and grants too.
    fn begin_doubt(&mut self, pause: Pause) {
        self.pauses += 1;
        self.watch.note_pause(self.now.ms);
        let mut doubt = Doubt::new(self.pauses, pause, &self.electorate, self.doubt.take(), self.now.ms);
        doubt.keys.extend(self.held.keys());
        self.doubt = Some(doubt);
        Vec::from_iter(self.claims.keys().copied()).into_iter().for_each(|key| self.abandon(key));
        Vec::from_iter(self.electorate.addressees()).into_iter().for_each(|member| self.sync_again(member));
    }

    fn end_doubt(&mut self) {
        let Some(doubt) = &self.doubt else { return };
        let Some(are_kept) = doubt.outcome(&self.electorate, self.now.ms) else { return };
        self.out.extend(doubt.keys.iter().filter(|_| !are_kept).map(|key| Output::Conflict(*key)));
        self.out.push(Output::Certain);
        self.doubt = None;
    }

    fn update_members(&mut self) {
        let changes = self.electorate.update(self.now.ms);
        self.watch.follow(&self.electorate, self.now.ms);
        let mut freed = Vec::new();
        for change in &changes {
            match *change {
                Change::Met(instance) => self.send_snapshot(instance, true),
                Change::Gone(instance) => {
                    freed.extend(self.remotes.remove(&instance).unwrap_or_default().keys.into_keys());
                    self.claims.values_mut().for_each(|claim| _ = claim.grants.remove(&instance));
                }
                Change::Responsiveness => {}
            }
        }
        freed.into_iter().for_each(|key| self.answer(key));
        if !changes.is_empty() {
            self.out.push(Output::Changed(None));
        }
    }

    fn want(&mut self, key: KeyId, wish: Wish) {
        if wish == Wish::Hold {
            if !self.held.contains_key(&key) {
                self.hold(key);
            }
            return;
        }
        if self.held.remove(&key).is_some() || (wish == Wish::Nothing && self.claims.remove(&key).is_some()) {
            self.doubt.iter_mut().for_each(|doubt| _ = doubt.keys.remove(&key));
            self.send_to_all(&KeyMessage::Freed { key });
            self.answer(key);
        }
        if wish == Wish::Claim && self.find(key) == Status::Free {
            self.last_claim += 1;
            self.claims.insert(key, Claim { number: self.last_claim, grants: HashSet::default() });
            self.send_to_all(&KeyMessage::Ask { key, claim: self.last_claim });
            self.decide(key);
        }
    }

    fn receive(&mut self, from: InstanceId, message: KeyMessage) {
        match message {
            KeyMessage::Begin { wants_reply } => {
                let remote = self.remotes.entry(from).or_default();
                remote.unconfirmed = Some(remote.keys.keys().copied().collect());
                if wants_reply {
                    self.send_snapshot(from, false);
                }
            }
            KeyMessage::Synced => {
                let Some(unconfirmed) = self.remotes.entry(from).or_default().unconfirmed.take() else {
                    return;
                };
                unconfirmed.into_iter().for_each(|key| self.record(from, key, None));
                self.electorate.set_synced(from, true);
                self.update_members();
            }
            KeyMessage::View(view) => {
                self.out.push(Output::Send(from, KeyMessage::Seen(view.version)));
                self.electorate.read_view(from, view, self.now.ms);
                self.update_members();
            }
            KeyMessage::Seen(version) => self.electorate.confirm_view(from, version),
            KeyMessage::Ask { key, claim } => {
                // A snapshot repeats a claim, whose claimant may rely on the first answer.
                if self.interests(key).any(|it| it == (from, Interest::Granted(claim))) {
                    self.grant(from, key, claim);
                } else {
                    self.record(from, key, Some(Interest::Asked(claim)));
                }
            }
            KeyMessage::Free { key, claim } => {
                if let Some(own) = self.claims.get_mut(&key).filter(|own| own.number == claim) {
                    own.grants.insert(from);
                    self.decide(key);
                }
            }
            KeyMessage::Wait { key, claim } => {
                if self.claims.get(&key).is_some_and(|own| own.number == claim) {
                    self.abandon(key);
                    self.answer(key);
                }
            }
            KeyMessage::Holds { key, since_us } => self.on_holder(from, key, since_us),
            KeyMessage::Freed { key } => self.record(from, key, None),
            KeyMessage::Doubt { number, unsafe_ms } => {
                self.doubt.iter_mut().for_each(|doubt| doubt.hear_doubt(from, unsafe_ms));
                let testimony = self.watch.testify(from, number, self.now.ms);
                self.out.push(Output::Send(from, KeyMessage::Testimony(testimony)));
            }
            KeyMessage::Taken { key } if self.held.contains_key(&key) => self.out.push(Output::Conflict(key)),
            KeyMessage::Taken { .. } => {}
            KeyMessage::Testimony(testimony) => {
                self.doubt.iter_mut().for_each(|doubt| doubt.hear(from, testimony, self.now.ms));
            }
        }
    }

    fn on_holder(&mut self, holder: InstanceId, key: KeyId, since_us: u64) {
        let is_in_snapshot = self.remotes.get(&holder).is_some_and(|remote| remote.unconfirmed.is_some());
        if is_in_snapshot && self.watch.was_taken(key, holder, since_us) {
            self.out.push(Output::Send(holder, KeyMessage::Taken { key }));
        } else {
            self.watch.note_holder(key, holder, since_us, self.now.ms);
        }
        self.abandon(key);
        // A grant from before this server had synced with the holder would otherwise count as a vote.
        for (claimant, interest) in Vec::from_iter(self.interests(key)) {
            if let (Interest::Granted(claim), true) = (interest, claimant != holder) {
                self.out.push(Output::Send(claimant, KeyMessage::Wait { key, claim }));
            }
        }
        let own = self.electorate.own.instance;
        if self.held.get(&key).is_some_and(|own_us| (*own_us, own) < (since_us, holder)) {
            self.out.push(Output::Conflict(key));
        }
        self.record(holder, key, Some(Interest::Held { since_us }));
    }

    fn record(&mut self, instance: InstanceId, key: KeyId, interest: Option<Interest>) {
        self.set(instance, key, interest);
        self.answer(key);
        self.out.push(Output::Changed(Some(key)));
    }

    fn set(&mut self, instance: InstanceId, key: KeyId, interest: Option<Interest>) {
        let remote = self.remotes.entry(instance).or_default();
        if let Some(unconfirmed) = &mut remote.unconfirmed {
            unconfirmed.remove(&key);
        }
        // A snapshot can bring as many keys as it replaces.
        let replaced = remote.unconfirmed.as_ref().map_or(0, HashSet::len);
        let is_full = remote.keys.len() - replaced >= MAX_REMOTE_KEYS && !remote.keys.contains_key(&key);
        match interest {
            None => _ = remote.keys.remove(&key),
            Some(_) if is_full => self.out.push(Output::Violation),
            Some(interest) => _ = remote.keys.insert(key, interest),
        }
    }

    /// Answers the waiting claims for a key, as far as that is possible. A holder or a claimant needs no answer to make a claim yield,
    /// because its own announcement does.
    fn answer(&mut self, key: KeyId) {
        let asked = |(instance, interest)| match interest {
            Interest::Asked(claim) => Some((rank(key, instance), claim)),
            Interest::Granted(_) | Interest::Held { .. } => None,
        };
        let mut waiting: Vec<_> = self.interests(key).filter_map(asked).collect();
        waiting.sort_unstable();
        for (claim_rank @ (_, claimant), claim) in waiting.into_iter().rev() {
            if claim_rank > rank(key, self.electorate.own.instance) {
                self.abandon(key);
            }
            let mut is_taken = self.held.contains_key(&key) || self.claims.contains_key(&key);
            let mut is_outranked = false;
            for (other, interest) in self.interests(key) {
                is_taken |= !matches!(interest, Interest::Asked(_));
                is_outranked |= matches!(interest, Interest::Granted(_)) && rank(key, other) > claim_rank;
            }
            if is_outranked {
                // Without a link between them, two claims that have some grants each would wait for each other.
                self.set(claimant, key, None);
                self.out.push(Output::Send(claimant, KeyMessage::Wait { key, claim }));
            } else if !is_taken {
                self.grant(claimant, key, claim);
            }
        }
    }

    fn grant(&mut self, claimant: InstanceId, key: KeyId, claim: u64) {
        self.set(claimant, key, Some(Interest::Granted(claim)));
        self.send_view(claimant, false);
        self.out.push(Output::Send(claimant, KeyMessage::Free { key, claim }));
    }

    fn abandon(&mut self, key: KeyId) {
        if self.claims.remove(&key).is_some() {
            self.send_to_all(&KeyMessage::Freed { key });
        }
    }

    fn decide(&mut self, key: KeyId) {
        if self.claims.get(&key).is_some_and(|claim| self.electorate.suffices(&claim.grants)) {
            self.hold(key);
            self.out.push(Output::Won(key));
        }
    }

    fn hold(&mut self, key: KeyId) {
        let since_us = self.now.unix_us;
        self.claims.remove(&key);
        self.held.insert(key, since_us);
        self.watch.note_own_key(self.now.ms);
        self.watch.note_holder(key, self.electorate.own.instance, since_us, self.now.ms);
        self.send_to_all(&KeyMessage::Holds { key, since_us });
        // Only for an adopted key. The other holder's announcement has passed, and its clock may be ahead.
        let own = (since_us, self.electorate.own.instance);
        let is_later = |(other, it)| matches!(it, Interest::Held { since_us } if (since_us, other) > own);
        if self.interests(key).any(is_later) {
            self.out.push(Output::Conflict(key));
        }
    }

    fn send_snapshot(&mut self, to: InstanceId, wants_reply: bool) {
        let held =
            self.held.iter().map(|(key, since_us)| KeyMessage::Holds { key: *key, since_us: *since_us });
        let claims =
            self.claims.iter().map(|(key, claim)| KeyMessage::Ask { key: *key, claim: claim.number });
        let begin = [KeyMessage::Begin { wants_reply }].into_iter();
        self.out.extend(begin.chain(held).chain(claims).map(|message| Output::Send(to, message)));
        self.send_view(to, true);
        let end = [KeyMessage::Synced, KeyMessage::Seen(self.electorate.version_of(to))];
        let doubt = self.doubt.as_ref().map(Doubt::message);
        self.out.extend(end.into_iter().chain(doubt).map(|message| Output::Send(to, message)));
    }

    fn send_view(&mut self, to: InstanceId, is_repeated: bool) {
        let view = self.electorate.view_for(to, is_repeated, self.now.ms);
        self.out.extend(view.map(|view| Output::Send(to, KeyMessage::View(view))));
    }

    fn send_to_all(&mut self, message: &KeyMessage) {
        self.out.extend(self.electorate.addressees().map(|to| Output::Send(to, message.clone())));
    }
}
