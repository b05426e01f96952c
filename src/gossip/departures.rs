//! Remembers how and when the links to other servers have ended, for the cluster report (pure).
//!
//! One server's record can be wrong, because a goodbye can be lost and a firewall can imitate a closed port. The report compares those of
//! all servers. Times include stalls of this process.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::table::{Absence, Instance, Unlinked};
use crate::base::ids::{Incarnation, NodeId};
use crate::peers::close::ExitKind;

/// How long a departure or a refusal is reported.
pub(crate) const REMEMBERED_MS: u64 = 600_000;
/// Ages in the responses to one survey differ by less than this.
pub(crate) const SKEW_MS: u64 = 3_000;
/// The most departures that a server remembers. The oldest graceful one is forgotten first.
const MAX_DEPARTURES: usize = 32;

/// An incarnation that had a link to this server, and has none now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departure {
    pub(crate) id: String,
    pub(crate) incarnation: u64,
    /// `None` once another process has been linked from there for so long that a running survey knows it.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) end: ExitKind,
    /// The time since it was last heard.
    pub(crate) age_ms: u64,
    /// The time since the next incarnation has linked, or else since it has become known.
    pub(crate) restart_age_ms: Option<u64>,
    /// Whether its link has ended during its shutdown, without a clean goodbye.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) was_leaving: bool,
}

#[derive(Default)]
pub(super) struct Departures {
    linked: BTreeMap<NodeId, Instance>,
    /// The oldest first.
    records: Vec<Record>,
}

struct Record {
    instance: Instance,
    end: ExitKind,
    heard_ms: u64,
    restarted_ms: Option<u64>,
    address_taken_ms: Option<u64>,
    domain: Option<String>,
    was_leaving: bool,
}

impl Departures {
    pub(super) fn link_up(&mut self, instance: &Instance, now_ms: u64) {
        // After a quick restart, the link of the earlier incarnation has not ended yet.
        if let Some(earlier) = self.linked.get(&instance.id).filter(|it| !is_same(it, instance)).cloned() {
            self.link_down(&earlier, ExitKind::Unknown, now_ms);
        }
        self.linked.insert(instance.id.clone(), instance.clone());
        self.records.retain(|record| !is_same(&record.instance, instance));
        for record in &mut self.records {
            if record.instance.addr == instance.addr {
                record.address_taken_ms.get_or_insert(now_ms);
            }
            if record.instance.id == instance.id {
                record.end = record.end.max(ExitKind::Vanished);
                record.restarted_ms.get_or_insert(now_ms);
            }
        }
    }

    pub(super) fn link_down(&mut self, instance: &Instance, end: ExitKind, heard_ms: u64) {
        if let Some(record) = self.records.iter_mut().find(|record| is_same(&record.instance, instance)) {
            if record.end <= ExitKind::Vanished {
                record.heard_ms =
                    if end > ExitKind::Vanished { heard_ms } else { record.heard_ms.min(heard_ms) };
            }
            record.end = record.end.max(end);
        } else if self.linked.get(&instance.id).is_some_and(|linked| is_same(linked, instance)) {
            self.linked.remove(&instance.id);
            self.records.retain(|record| heard_ms < record.heard_ms + REMEMBERED_MS);
            if self.records.len() >= MAX_DEPARTURES {
                // The newer half stays, because its goodbyes explain why servers are missing now.
                let older = &self.records[..MAX_DEPARTURES / 2];
                self.records.remove(older.iter().position(|it| it.end == ExitKind::Drained).unwrap_or(0));
            }
            let instance = instance.clone();
            self.records.push(Record {
                instance,
                end,
                heard_ms,
                restarted_ms: None,
                address_taken_ms: None,
                domain: None,
                was_leaving: false,
            });
        }
    }

    /// Keeps the failure domain of a departed server for longer than its peer exists.
    pub(super) fn set_domain(&mut self, instance: &Instance, domain: &str) {
        if let Some(record) = self.records.iter_mut().find(|record| is_same(&record.instance, instance)) {
            record.domain = Some(domain.to_owned());
        }
    }

    /// Notes that a departed server had announced its shutdown.
    pub(super) fn set_leaving(&mut self, instance: &Instance) {
        if let Some(record) = self.records.iter_mut().find(|record| is_same(&record.instance, instance)) {
            record.was_leaving = true;
        }
    }

    pub(super) fn domain(&self, id: &str) -> Option<String> {
        self.records.iter().rfind(|record| record.instance.id.as_str() == id)?.domain.clone()
    }

    /// `unlinked` has the member table's evidence of whether a silent server may still be running. `newest` gives the table's incarnation of
    /// a server: a later one proves the end of the earlier one, even before it has a link.
    pub(super) fn list(
        &self,
        unlinked: &[Unlinked],
        newest: impl Fn(&NodeId) -> Option<Incarnation>,
        now_ms: u64,
    ) -> Vec<Departure> {
        let departure = |record: &Record| {
            let Instance { id, incarnation, addr } = &record.instance;
            let absent = unlinked
                .iter()
                .find(|it| it.id.as_deref() == Some(id.as_str()) && it.absence != Absence::Ended);
            let successor = absent.filter(|_| newest(id) > Some(*incarnation));
            let may_run = absent.is_some() && successor.is_none();
            let age_ms = now_ms.saturating_sub(record.heard_ms);
            Departure {
                id: id.to_string(),
                incarnation: incarnation.0,
                address: record
                    .address_taken_ms
                    .is_none_or(|at_ms| now_ms < at_ms + SKEW_MS)
                    .then_some(*addr),
                end: if may_run { record.end } else { record.end.max(ExitKind::Vanished) },
                age_ms,
                restart_age_ms: (record.restarted_ms.map(|at_ms| now_ms.saturating_sub(at_ms)))
                    .or(successor.map(|it| it.age_ms.min(age_ms))),
                was_leaving: record.was_leaving && record.end < ExitKind::Stopped,
            }
        };
        self.records.iter().map(departure).filter(|it| it.age_ms < REMEMBERED_MS).collect()
    }
}

fn is_same(one: &Instance, other: &Instance) -> bool {
    one.id == other.id && one.incarnation == other.incarnation
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, incarnation: u64) -> Instance {
        Instance {
            id: NodeId::new(id).unwrap(),
            incarnation: Incarnation(incarnation),
            addr: ([10, 0, 0, 1], 1).into(),
        }
    }

    #[test]
    fn a_restart_without_a_goodbye_is_a_crash_that_outlasts_a_rollout() {
        let mut departures = Departures::default();
        departures.link_up(&instance("a", 1), 0);
        departures.link_up(&instance("a", 2), 500);
        departures.link_down(&instance("a", 1), ExitKind::Unknown, 100);
        for incarnation in 0..100 {
            departures.link_up(&instance("b", incarnation), 600);
            departures.link_down(&instance("b", incarnation), ExitKind::Drained, 600);
        }
        let list = departures.list(&[], |_| None, 1_000);
        assert_eq!(list.len(), MAX_DEPARTURES);
        assert_eq!(
            (list[0].end, list[0].age_ms, list[0].restart_age_ms),
            (ExitKind::Vanished, 900, Some(500))
        );
        assert_eq!(departures.list(&[], |_| None, 600 + REMEMBERED_MS), []);
    }

    #[test]
    fn a_goodbye_keeps_its_time_and_explains_its_address_until_surveys_know_the_successor() {
        let mut departures = Departures::default();
        departures.link_up(&instance("a", 1), 0);
        departures.link_down(&instance("a", 1), ExitKind::Drained, 900);
        departures.link_down(&instance("a", 1), ExitKind::Unknown, 100);
        departures.link_up(&instance("a", 2), 1_000);
        let at = |now_ms| departures.list(&[], |_| None, now_ms).remove(0);
        assert_eq!((at(1_000).age_ms, at(1_000).address.is_some()), (100, true));
        assert_eq!(at(1_000 + SKEW_MS).address, None);
    }

    #[test]
    fn a_successor_without_a_link_proves_a_crash_and_is_a_restart_while_it_may_run() {
        let mut departures = Departures::default();
        departures.link_up(&instance("a", 1), 0);
        departures.link_down(&instance("a", 1), ExitKind::Unknown, 100);
        for (newest, absence, expected) in [
            (1, Absence::Down, (ExitKind::Unknown, None)),
            (2, Absence::Connecting, (ExitKind::Vanished, Some(300))),
            (2, Absence::Down, (ExitKind::Vanished, Some(300))),
            (2, Absence::Ended, (ExitKind::Vanished, None)),
        ] {
            let (id, address) = (Some("a".into()), instance("a", newest).addr);
            let unlinked =
                [Unlinked { id, address, absence, age_ms: 300, error: None, failure_domain: None }];
            let departure = departures.list(&unlinked, |_| Some(Incarnation(newest)), 1_000).remove(0);
            assert_eq!((departure.end, departure.restart_age_ms), expected, "{newest} {absence:?}");
        }
    }

    #[test]
    fn a_server_that_links_again_has_not_departed() {
        let mut departures = Departures::default();
        departures.link_up(&instance("a", 1), 0);
        departures.link_down(&instance("a", 1), ExitKind::Vanished, 100);
        departures.link_up(&instance("a", 1), 200);
        assert_eq!(departures.list(&[], |_| None, 300), []);
    }
}
