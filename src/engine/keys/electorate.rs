//! The servers that count in a claim, and whether their answers suffice (pure). `docs/design/keys.md` has the argument.
//!
//! Invariant: two claims that both suffice have been granted by a common server, unless a server has been silent for longer than the window.

use std::collections::BTreeMap;

use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, NodeId};
use crate::quic::wire::keys::{Contact, Role, View, ViewEntry};

/// For this long, a silent server counts against a server that reaches under half of the members. Then it is forgotten.
const MINORITY_MS: u64 = 60_000;
/// A server that is heard this long after a report of its end has refuted the report.
const REFUTED_MS: u64 = 1_000;
/// The most servers that are known only from the views of others. Further ones are ignored.
pub(super) const MAX_MEMBERS: usize = 4096;

/// The engine's evidence about a peer.
#[derive(Debug, Clone)]
pub(super) struct Sighting {
    pub(super) instance: InstanceId,
    pub(super) name: NodeId,
    pub(super) heard_ms: u64,
    pub(super) is_responsive: bool,
    pub(super) has_ended: bool,
}

/// This server, as the electorate needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Own {
    pub(super) instance: InstanceId,
    pub(super) name: NodeId,
    pub(super) role: Role,
    /// Whether it has met the cluster. No claim suffices before.
    pub(super) is_ready: bool,
}

/// A consequence of [`Electorate::update`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The server can get messages from now on, and has missed the earlier ones.
    Met(InstanceId),
    /// The server's keys are free.
    Gone(InstanceId),
    /// The server has become responsive or silent.
    Responsiveness,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Standing {
    /// It may hold keys, whether it responds or not.
    #[default]
    Running,
    /// It has ended, but may have granted a claim of which this server has not heard. So it counts as missing, until all running members have
    /// confirmed a view of at least this version: their claims precede that confirmation.
    Ended {
        version: u64,
    },
    Absent,
}

#[derive(Debug, Default)]
struct Member {
    /// `None` while it is known only from the views of others.
    name: Option<NodeId>,
    heard_ms: u64,
    is_responsive: bool,
    has_ended: bool,
    end_reported_ms: Option<u64>,
    standing: Standing,
    /// Whether it gets this server's messages.
    is_addressed: bool,
    was_responsive: bool,
    is_synced: bool,
    view: View,
    has_served: bool,
    /// The versions of this server's view that it was sent, and has confirmed.
    sent_version: u64,
    seen_version: u64,
}

impl Member {
    fn is_over(&self) -> bool {
        let is_reported = self.end_reported_ms.is_some_and(|at_ms| self.heard_ms < at_ms + REFUTED_MS);
        self.has_ended || self.view.role == Role::Done || (is_reported && !self.is_responsive)
    }

    fn contact(&self) -> Option<Contact> {
        match self.standing {
            Standing::Running if self.is_synced => Some(Contact::Synced),
            Standing::Running => Some(Contact::Known),
            Standing::Ended { .. } => Some(Contact::Ended),
            Standing::Absent => None,
        }
    }

    fn has_synced_with(&self, other: InstanceId) -> bool {
        self.view.members.iter().any(|entry| entry.instance == other && entry.contact == Contact::Synced)
    }
}

pub(super) struct Electorate {
    pub(super) own: Own,
    /// How long a silent server keeps its keys.
    window_ms: u64,
    members: BTreeMap<InstanceId, Member>,
    /// The version of this server's view, and what that stands for.
    version: u64,
    listed: (Role, Vec<(InstanceId, Contact)>),
}

impl Electorate {
    pub(super) fn new(own: Own, window_ms: u64) -> Self {
        Self { own, window_ms, members: BTreeMap::new(), version: 1, listed: Default::default() }
    }

    /// Takes effect with the next [`update`](Self::update), as do the other inputs.
    pub(super) fn observe(&mut self, sighting: Sighting, now_ms: u64) {
        let Sighting { instance, name, heard_ms, is_responsive, has_ended } = sighting;
        let is_forgotten = has_ended || now_ms.saturating_sub(heard_ms) >= self.window_ms;
        if is_forgotten && !self.members.contains_key(&instance) {
            return;
        }
        let member = self.members.entry(instance).or_default();
        member.name = Some(name);
        member.heard_ms = member.heard_ms.max(heard_ms);
        member.is_responsive = is_responsive;
        member.has_ended = has_ended;
    }

    /// Adopts the members of another server's view.
    pub(super) fn read_view(&mut self, from: InstanceId, view: View, now_ms: u64) {
        for entry in view.members.iter().filter(|entry| entry.instance != self.own.instance) {
            if entry.silent_ms < self.window_ms && self.members.len() < MAX_MEMBERS {
                let heard_ms = now_ms.saturating_sub(entry.silent_ms);
                self.members
                    .entry(entry.instance)
                    .or_insert_with(|| Member { heard_ms, ..Member::default() });
            }
            if let (Contact::Ended, Some(member)) = (entry.contact, self.members.get_mut(&entry.instance)) {
                member.end_reported_ms.get_or_insert(now_ms);
            }
        }
        if let Some(member) = self.members.get_mut(&from) {
            member.has_served |= view.role == Role::Serving;
            member.view = view;
        }
    }

    pub(super) fn set_synced(&mut self, instance: InstanceId, is_synced: bool) {
        if let Some(member) = self.members.get_mut(&instance) {
            member.is_synced = is_synced;
        }
    }

    pub(super) fn confirm_view(&mut self, by: InstanceId, version: u64) {
        if let Some(member) = self.members.get_mut(&by).filter(|member| member.is_synced) {
            member.seen_version = version;
        }
    }

    /// Derives each member's standing, and this server's view.
    pub(super) fn update(&mut self, now_ms: u64) -> Vec<Change> {
        let running = self.members.values().filter(|it| it.standing == Standing::Running && !it.is_over());
        let confirmed = running.map(|member| member.seen_version).min().unwrap_or(u64::MAX);
        let mut changes = Vec::new();
        self.members.retain(|instance, member| {
            let silent_ms = now_ms.saturating_sub(member.heard_ms);
            let before = member.standing;
            member.standing = match before {
                _ if silent_ms >= self.window_ms && !member.is_responsive => Standing::Absent,
                _ if !member.is_over() => Standing::Running,
                Standing::Running => Standing::Ended { version: self.version + 1 },
                Standing::Ended { version } if version > confirmed => before,
                Standing::Ended { .. } | Standing::Absent => Standing::Absent,
            };
            let is_running = member.standing == Standing::Running;
            if before == Standing::Running && !is_running {
                member.is_synced = false;
                changes.push(Change::Gone(*instance));
            }
            let is_addressed = is_running && member.name.is_some();
            if !std::mem::replace(&mut member.is_addressed, is_addressed) && is_addressed {
                changes.push(Change::Met(*instance));
            }
            if std::mem::replace(&mut member.was_responsive, member.is_responsive) != member.is_responsive {
                changes.push(Change::Responsiveness);
            }
            member.is_responsive || silent_ms < MINORITY_MS.max(self.window_ms)
        });
        let contacts = self.members.iter().filter_map(|(instance, it)| Some((*instance, it.contact()?)));
        let listed = (self.own.role, contacts.collect());
        if listed != self.listed {
            self.listed = listed;
            self.version += 1;
        }
        changes
    }

    /// This server's view, unless the member has been sent the current one and it is not `repeated`.
    pub(super) fn view_for(&mut self, to: InstanceId, is_repeated: bool, now_ms: u64) -> Option<View> {
        let sent = std::mem::replace(&mut self.members.get_mut(&to)?.sent_version, self.version);
        let entry = |(instance, member): (&InstanceId, &Member)| {
            let silent_ms = if member.is_responsive { 0 } else { now_ms.saturating_sub(member.heard_ms) };
            Some(ViewEntry { instance: *instance, contact: member.contact()?, silent_ms })
        };
        let members = || self.members.iter().filter_map(entry).collect();
        (is_repeated || sent != self.version).then(|| View {
            version: self.version,
            role: self.own.role,
            members: members(),
        })
    }

    /// The version of the latest view from a member.
    pub(super) fn version_of(&self, instance: InstanceId) -> u64 {
        self.members.get(&instance).map_or(0, |member| member.view.version)
    }

    pub(super) fn knows(&self, instance: InstanceId) -> bool {
        self.members.contains_key(&instance)
    }

    /// The members that may hold keys.
    pub(super) fn running(&self) -> impl Iterator<Item = InstanceId> {
        self.members.iter().filter(|(_, it)| it.standing == Standing::Running).map(|(instance, _)| *instance)
    }

    /// Whether a minority still takes no key, this long after the resume window of the others has ended.
    pub(super) fn has_minority_waited_for(&self, elapsed_ms: u64) -> bool {
        self.window_ms + elapsed_ms < MINORITY_MS
    }

    pub(super) fn is_running(&self, instance: InstanceId) -> bool {
        self.members.get(&instance).is_some_and(|member| member.standing == Standing::Running)
    }

    /// Whether a member has ended, as opposed to being silent.
    pub(super) fn is_over(&self, instance: InstanceId) -> bool {
        self.members.get(&instance).is_some_and(Member::is_over)
    }

    /// The members that exchange messages with this server, or would but for an outage.
    pub(super) fn addressees(&self) -> impl Iterator<Item = InstanceId> {
        self.members.iter().filter(|(_, member)| member.is_addressed).map(|(instance, _)| *instance)
    }

    pub(super) fn is_addressed(&self, instance: InstanceId) -> bool {
        self.members.get(&instance).is_some_and(|member| member.is_addressed)
    }

    pub(super) fn is_responsive(&self, instance: InstanceId) -> bool {
        self.members.get(&instance).is_some_and(|member| member.is_addressed && member.is_responsive)
    }

    /// The responsive members that take requests for free keys.
    pub(super) fn serving(&self) -> impl Iterator<Item = InstanceId> {
        let serves = |it: &Member| it.is_addressed && it.is_responsive && it.view.role == Role::Serving;
        self.members.iter().filter(move |(_, member)| serves(member)).map(|(instance, _)| *instance)
    }

    /// Whether a member has stopped taking requests.
    pub(super) fn is_leaving(&self, instance: InstanceId) -> bool {
        self.members.get(&instance).is_some_and(|it| it.has_served && it.view.role != Role::Serving)
    }

    /// Whether this server takes no requests, and all responsive members have read that.
    pub(super) fn has_announced_leaving(&self) -> bool {
        let mut readers = self.members.values().filter(|it| it.is_addressed && it.is_responsive);
        self.own.role != Role::Serving && readers.all(|it| it.seen_version >= self.version)
    }

    /// Whether all servers that may hold keys respond, and this one knows their keys.
    pub(super) fn is_complete(&self) -> bool {
        self.members.values().all(|it| it.standing == Standing::Absent || (it.is_responsive && it.is_synced))
    }

    /// Whether a claim that these servers have granted may take its key.
    pub(super) fn suffices(&self, grants: &HashSet<InstanceId>) -> bool {
        let (granted, others): (Vec<_>, Vec<_>) = self
            .members
            .iter()
            .partition(|(instance, member)| member.is_synced && grants.contains(*instance));
        let mut missing = others.clone();
        missing.retain(|(_, member)| member.standing != Standing::Absent);
        let mut silent = missing.clone();
        silent.retain(|(_, member)| member.standing == Standing::Running);
        let unreached = others.iter().filter(|(_, member)| !member.is_over()).count();
        let awaits_answer = silent.iter().any(|(_, member)| member.is_responsive);
        if !self.own.is_ready || awaits_answer || granted.len() + 1 < unreached {
            return false;
        }
        if silent.is_empty() {
            return true;
        }
        // A server that has not synced with a silent one can neither know its keys, nor count in its claims.
        let mut voters: Vec<_> = granted
            .iter()
            .filter(|(_, member)| silent.iter().all(|(other, _)| member.has_synced_with(**other)))
            .map(|(instance, member)| (member.name.as_ref(), **instance))
            .collect();
        if silent.iter().all(|(_, member)| member.is_synced) {
            voters.push((Some(&self.own.name), self.own.instance));
        }
        let lowest_missing = missing.iter().map(|(instance, it)| (it.name.as_ref(), **instance)).min();
        let has_lowest = voters.iter().min() < lowest_missing.as_ref();
        voters.len() > missing.len() || (voters.len() == missing.len() && has_lowest)
    }
}
