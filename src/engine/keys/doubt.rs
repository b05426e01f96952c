//! Whether a holder that was paused still has its keys (pure). Others may have taken, changed, saved and released them meanwhile.
//!
//! The holder has a [`Doubt`], and each other server a [`Watch`] from which it answers.

use std::collections::BTreeMap;

use super::electorate::{Electorate, MAX_MEMBERS};
use super::holdings::MAX_KEYS;
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::InstanceId;
use crate::quic::wire::keys::{KeyId, KeyMessage, Testimony};

/// The time in which servers that have started during a pause find the paused one.
const RELINK_MS: u64 = 3_000;
/// Servers that were paused together wake up within this time.
const TOGETHER_MS: u64 = 1_000;
/// How long a silent member is remembered.
const ABSENCE_MS: u64 = 24 * 3_600_000;
/// How long the absence of a member that has returned is remembered, in case a gap makes it repeat its snapshot.
const RETURN_MS: u64 = 60_000;

/// A stall of this process, after which others may have taken its keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pause {
    /// For how long of it they may have done so.
    pub(super) unsafe_ms: u64,
}

pub(super) struct Doubt {
    pub(super) number: u64,
    pub(super) keys: HashSet<KeyId>,
    /// The active time at which the last pause ended, and the time before that in which the keys may have been taken.
    since_ms: u64,
    unsafe_ms: u64,
    /// The members at the pause, and whether each was paused too.
    former: BTreeMap<InstanceId, bool>,
    answered: HashSet<InstanceId>,
    is_vouched_for: bool,
    /// Whether a server that has started during the pause took keys before its end.
    has_rival: bool,
}

impl Doubt {
    /// `earlier` is a doubt that another pause has interrupted.
    pub(super) fn new(
        number: u64,
        pause: Pause,
        electorate: &Electorate,
        earlier: Option<Self>,
        now_ms: u64,
    ) -> Self {
        let earlier_ms = earlier.as_ref().map_or(0, |it| it.unsafe_ms + now_ms - it.since_ms);
        let former = earlier.into_iter().flat_map(|it| it.former.into_keys()).chain(electorate.running());
        Self {
            number,
            keys: HashSet::default(),
            since_ms: now_ms,
            unsafe_ms: earlier_ms + pause.unsafe_ms,
            former: former.map(|member| (member, false)).collect(),
            answered: HashSet::default(),
            is_vouched_for: false,
            has_rival: false,
        }
    }

    pub(super) fn message(&self) -> KeyMessage {
        KeyMessage::Doubt { number: self.number, unsafe_ms: self.unsafe_ms }
    }

    /// A member's own doubt shows that it was paused too, even if it ends before it answers.
    pub(super) fn hear_doubt(&mut self, from: InstanceId, unsafe_ms: u64) {
        let is_as_long = unsafe_ms.saturating_add(TOGETHER_MS) >= self.unsafe_ms;
        self.former.entry(from).and_modify(|was_paused| *was_paused |= is_as_long);
    }

    pub(super) fn hear(&mut self, from: InstanceId, testimony: Testimony, now_ms: u64) {
        if testimony.doubt == self.number {
            self.answered.insert(from);
            self.is_vouched_for |= testimony.watched_ms >= self.unsafe_ms + now_ms - self.since_ms;
            match self.former.get_mut(&from) {
                Some(was_paused) => *was_paused |= testimony.was_paused,
                None => self.has_rival |= testimony.claiming_ms > now_ms - self.since_ms,
            }
        }
    }

    /// Whether the keys that nobody has reported as taken are still this server's. `None` while an answer may yet show that.
    ///
    /// Every claim asks all servers, so one that has watched throughout knows of all. Otherwise only the members that were not paused,
    /// and servers that have started meanwhile, can have made one.
    pub(super) fn outcome(&self, electorate: &Electorate, now_ms: u64) -> Option<bool> {
        if self.is_vouched_for {
            return Some(true);
        }
        let have_all_answered = electorate.running().all(|member| self.answered.contains(&member));
        if !have_all_answered || now_ms < self.since_ms + RELINK_MS {
            return None;
        }
        let awake = self.former.values().filter(|was_paused| !**was_paused).count();
        let were_outvoted = 2 * awake <= self.former.len()
            && electorate.has_minority_waited_for(self.unsafe_ms + now_ms - self.since_ms);
        Some(!self.has_rival && (awake == 0 || were_outvoted))
    }
}

/// The keys that were taken while a member was silent. It records nothing while all members respond.
#[derive(Default)]
pub(super) struct Watch {
    members: BTreeMap<InstanceId, Watched>,
    has_absence: bool,
    /// At [`MAX_KEYS`], the watch forgets everything. Cost: about 60 bytes for each.
    taken: HashMap<KeyId, Taking>,
    /// When the last pause of this server ended.
    awake_ms: Option<u64>,
    /// When it first took a key.
    claiming_ms: Option<u64>,
}

struct Watched {
    since_ms: u64,
    /// When its keys became free, and when it returned.
    absence: Option<(u64, Option<u64>)>,
}

#[derive(Clone, Copy)]
struct Taking {
    holder: InstanceId,
    since_us: u64,
    at_ms: u64,
}

impl Watch {
    /// Call it after each update of the electorate.
    pub(super) fn follow(&mut self, electorate: &Electorate, now_ms: u64) {
        for member in electorate.running() {
            if self.members.len() < MAX_MEMBERS {
                self.members.entry(member).or_insert(Watched { since_ms: now_ms, absence: None });
            }
        }
        self.members.retain(|member, Watched { absence, .. }| {
            if !electorate.is_running(*member) {
                let since_ms = absence.map_or(now_ms, |(since_ms, _)| since_ms);
                *absence = Some((since_ms, None));
                return !electorate.is_over(*member) && now_ms < since_ms + ABSENCE_MS;
            }
            absence.take_if(|(_, back_ms)| now_ms >= *back_ms.get_or_insert(now_ms) + RETURN_MS);
            true
        });
        self.has_absence = self.members.values().any(|member| member.absence.is_some());
        if !self.has_absence {
            self.taken = HashMap::default();
        }
    }

    pub(super) fn note_pause(&mut self, now_ms: u64) {
        self.awake_ms = Some(now_ms);
    }

    pub(super) fn note_own_key(&mut self, now_ms: u64) {
        self.claiming_ms.get_or_insert(now_ms);
    }

    pub(super) fn note_holder(&mut self, key: KeyId, holder: InstanceId, since_us: u64, now_ms: u64) {
        if self.taken.len() >= MAX_KEYS {
            self.members.retain(|_, member| member.absence.is_none());
            (self.has_absence, self.taken) = Default::default();
        }
        if self.has_absence {
            self.taken.insert(key, Taking { holder, since_us, at_ms: now_ms });
        }
    }

    /// Whether another server has taken a key of this member during its absence.
    pub(super) fn was_taken(&self, key: KeyId, member: InstanceId, since_us: u64) -> bool {
        let absence = self.members.get(&member).and_then(|it| it.absence);
        absence.zip(self.taken.get(&key)).is_some_and(|((absent_ms, _), taking)| {
            taking.holder != member && taking.at_ms >= absent_ms && taking.since_us > since_us
        })
    }

    pub(super) fn testify(&self, member: InstanceId, doubt: u64, now_ms: u64) -> Testimony {
        let since_ms = self.members.get(&member).map_or(now_ms, |it| it.since_ms);
        let awake_ms = self.awake_ms.filter(|awake_ms| since_ms < *awake_ms);
        Testimony {
            doubt,
            watched_ms: now_ms - awake_ms.unwrap_or(since_ms),
            was_paused: awake_ms.is_some(),
            claiming_ms: self.claiming_ms.map_or(0, |it| now_ms - it),
        }
    }
}
