//! The rules for named failure domains: when this server is fenced, and when a silent server counts as crashed (pure).
//!
//! The two rest on each other, and on no clock. A server in cross-domain mode never flushes without another domain. So once no server outside its domain
//! has a link to it, all its flushed messages have a copy outside, whether it has crashed or is cut off.
//!
//! A server without a domain name counts as another domain, so no fence begins while one is linked. A server that goes silent before it
//! has heard from two other domains is not yet in cross-domain mode, so its silence gives the verdict `lost`.
//!
//! Scaling down fences nobody, because a silent server is *written off* once its port has stayed closed for the resume window, a server in
//! another domain cannot reach it either, or the DNS has dropped it. In a container, the DNS is no evidence, so the last server stays
//! fenced if all other containers were killed.
//!
//! A long partition still hides flushed messages until it ends if the cluster had at most two domains, if each side has two, if a firewall
//! rejects packets, if the DNS lists only its own side (except in containers), or if a server becomes ready behind the partition without
//! reaching the earlier servers.

use serde::{Deserialize, Serialize};

use super::{Cause, Instance, Ledger, LogFate, Status};
use crate::base::domain::{DomainId, Place, ReplicationMode};
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

/// Within this time after a link has ended, in microseconds, the other servers have said whether they still have one.
const REPORTED_US: u64 = 1_000_000;
/// Within this time, in microseconds, a change of a Service has passed the DNS caches and reached a lookup.
const LISTED_US: u64 = 45_000_000;

/// What a server knows of the domain of an instance.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Site {
    pub(super) place: Place,
    /// As of its last heartbeat.
    pub(super) is_cross_domain: bool,
    /// Its messages after this stamp have a copy in another domain. Like the stamp of a [`Host`](super::Host), it holds for a replica
    /// outside. While the instance is in cross-domain mode, it holds for every server, because only unflushed messages can lack that copy.
    pub(super) single_domain_until: Option<Stamp>,
    /// Whether it is lost, and no longer counts for the replication mode.
    pub(super) is_written_off: bool,
    /// See [`Observation`].
    pub(super) was_listed: bool,
}

/// What the links of this server show of an instance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    pub(crate) place: Place,
    pub(crate) replication_mode: ReplicationMode,
    /// Whether the seeds have ever listed its address.
    pub(crate) was_listed: bool,
}

/// A DNS answer that lists no server without a link.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lookup {
    pub(crate) began: Stamp,
    /// Whether the name lists every server sooner or later, as a headless Service does.
    pub(crate) is_exhaustive: bool,
}

/// A copy of the log of a server that is shutting down, in another domain.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Backup {
    pub(crate) began: Stamp,
    /// The servers whose messages it leaves out, because they were alive.
    pub(crate) omitted: Vec<InstanceId>,
}

/// Consecutive ends in one domain. They may have taken both copies only of messages up to a stamp.
#[derive(Debug, Clone, Copy)]
pub(super) struct DomainEnds {
    domain: DomainId,
    pub(super) until: Stamp,
}

impl Instance {
    /// Its site, for another server. The stamp can grow while the link lasts.
    pub(super) fn shared_site(&self) -> Option<Site> {
        let site = self.site.filter(|site| site.place.domain.is_some())?;
        Some(Site { single_domain_until: site.single_domain_until.filter(|_| !self.is_linked), ..site })
    }

    /// Merges the site that another server has sent.
    pub(super) fn inherit(&mut self, theirs: Option<Site>) {
        let Some(theirs) = theirs.filter(|_| !self.is_linked) else { return };
        let site = self.site.get_or_insert(theirs);
        site.single_domain_until = site.single_domain_until.max(theirs.single_domain_until);
        if self.first_link.is_none() {
            site.is_cross_domain = theirs.is_cross_domain;
        }
    }

    /// The place of an instance in a named domain that may be flushing, with or without this server.
    pub(super) fn counted_place(&self) -> Option<Place> {
        let site = self.site.filter(|it| it.place.domain.is_some() && self.has_replay != Some(false))?;
        let counts = self.may_run() || (matches!(self.status, Status::Lost(_)) && !site.is_written_off);
        counts.then_some(site.place)
    }

    pub(super) fn is_in(&self, domain: Place) -> bool {
        self.site.is_some_and(|site| site.place.shares_domain(domain))
    }

    /// Its named domain, if its messages have their second copy outside.
    pub(super) fn replicated_domain(&self) -> Option<DomainId> {
        self.site.filter(|site| site.single_domain_until.is_some())?.place.domain
    }
}

impl Ledger {
    pub(crate) fn at(own: Place) -> Self {
        Self { own: own.domain.map(|_| own), ..Self::default() }
    }

    /// Follows a change of this server's address.
    pub(crate) fn move_to(&mut self, own: Place) {
        self.own = own.domain.map(|_| own);
    }

    pub(crate) fn mode(&self) -> ReplicationMode {
        self.replication_mode
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.replication_mode == ReplicationMode::Fenced
    }

    /// Whether an instance was in cross-domain mode at its last heartbeat, to this server or to one that has reported it.
    pub(crate) fn was_cross_domain(&self, id: InstanceId) -> bool {
        self.instances.get(&id).and_then(|instance| instance.site).is_some_and(|site| site.is_cross_domain)
    }

    pub(crate) fn observe(&mut self, id: InstanceId, observation: Observation) {
        let Some(instance) = self.instances.get_mut(&id) else { return };
        let Observation { place, replication_mode, was_listed } = observation;
        if let Some(site) = &mut instance.site {
            site.place.ip = place.ip;
            site.was_listed |= was_listed;
        }
        let is_cross_domain = replication_mode >= ReplicationMode::CrossDomain;
        if instance.site.is_some_and(|site| site.is_cross_domain == is_cross_domain) {
            return;
        }
        let site = instance.site.get_or_insert(Site {
            place,
            is_cross_domain,
            single_domain_until: None,
            is_written_off: false,
            was_listed,
        });
        site.is_cross_domain = is_cross_domain;
        site.single_domain_until.take_if(|_| !is_cross_domain);
        if place.domain.is_some() {
            // The change begins a round, which brings the stamp.
            self.touch(id);
        }
    }

    /// Records the stamp after which an instance has had a replica in another domain. Responses can come in any order.
    pub(crate) fn note_single_domain(&mut self, id: InstanceId, until: Option<Stamp>) {
        if let Some(site) = self.instances.get_mut(&id).and_then(|instance| instance.site.as_mut()) {
            site.single_domain_until = until.and(site.single_domain_until.max(until));
        }
    }

    pub(crate) fn note_backup(&mut self, id: InstanceId, backup: Backup) {
        if let Some(instance) = self.instances.get_mut(&id).filter(|it| it.may_run()) {
            instance.backup = Some(backup).filter(|it| it.omitted.len() <= super::MAX_INSTANCES);
        }
    }

    /// A server has responded, and its liveness reports are merged. So it has no link to the instances that are still lost, and
    /// cross-domain mode may end.
    pub(crate) fn confirm_lost(&mut self, by: InstanceId) {
        // A server without a name may be on the same machine.
        let named = self.instances.get(&by).filter(|it| it.counted_place().is_some());
        let is_elsewhere = |own| named.is_some_and(|it| it.is_replica_outside(own));
        if self.own.is_none_or(is_elsewhere) {
            self.write_off(|_| true);
            self.has_heard_outside = true;
            self.is_cross_domain &= self.other_domains() == 2;
        }
    }

    /// Derives this server's replication mode. Call it before a round ends.
    pub(crate) fn update_mode(&mut self, lookup: Option<Lookup>, now: Stamp) -> ReplicationMode {
        let Some(own) = self.own else { return self.replication_mode };
        self.write_off(|instance| {
            instance.liveness.inquiry().is_some_and(|it| it.is_still_closed)
                || lookup.is_some_and(|it| instance.was_dropped_by(it))
        });
        let is_cross_domain_neighbour =
            |it: &Instance| it.is_in(own) && it.site.is_some_and(|site| site.is_cross_domain);
        // With one other domain left, cross-domain mode lasts until that has responded. This server may be cut off, and not see the third one restart.
        // A new server inherits that mode from a neighbour.
        self.is_cross_domain = match self.other_domains() {
            0 => false,
            1 => {
                self.is_cross_domain
                    || (!self.has_heard_outside && self.instances.values().any(is_cross_domain_neighbour))
            }
            _ => true,
        };
        let has_replica = self.instances.values().any(|instance| instance.is_replica_outside(own));
        let was_fenced = self.is_fenced();
        self.replication_mode = match (self.is_cross_domain, has_replica) {
            (false, false) => ReplicationMode::Independent,
            (false, true) => ReplicationMode::Replicated,
            (true, true) => ReplicationMode::CrossDomain,
            (true, false) => ReplicationMode::Fenced,
        };
        if self.is_fenced() != was_fenced {
            self.record(Cause::Fenced, &[], now);
        }
        self.replication_mode
    }

    /// A server that goes silent during its shutdown was most likely killed, so it gets no resume window.
    pub(crate) fn check_leaving(&mut self, now: Stamp) {
        let is_silent =
            |it: &Instance| it.backup.is_some() && !it.is_linked && now.us_since(it.gone) >= REPORTED_US;
        for id in self.alive().filter(|id| is_silent(&self.instances[id])).collect::<Vec<_>>() {
            self.presume_crash(id, now);
        }
    }

    /// Counts a silent instance as crashed, if it cannot be flushing. Returns whether it has ended.
    pub(super) fn presume_crash(&mut self, id: InstanceId, now: Stamp) -> bool {
        if self.cannot_flush(id) && !self.may_be_firewalled(id) {
            self.instance(id).gone = now;
            self.report(id, (LogFate::Crashed, now), now);
        }
        !self.instances[&id].may_run()
    }

    /// The ends in the domain of a site, including one more.
    pub(super) fn ends_in(&self, site: Option<Site>) -> Option<DomainEnds> {
        let domain = site?.place.domain?;
        let elsewhere =
            self.domain_ends.filter(|it| it.domain == domain).map_or(self.last_end, |it| it.until);
        Some(DomainEnds { domain, until: site?.single_domain_until?.max(elsewhere) })
    }

    /// Whether a backup has all messages up to a stamp of which an instance held the last copy.
    pub(super) fn is_backed_up(&self, id: InstanceId, until: Stamp) -> bool {
        let Some(Backup { began, omitted }) = &self.instances[&id].backup else { return false };
        let relied_on_it = |other: &Instance| match other.status {
            Status::Alive | Status::Unreachable(_) => false,
            Status::Ended(LogFate::HandedOver { successor, .. }, _) if successor == id => true,
            Status::Ended(..) | Status::Lost(_) => other.gone <= *began,
        };
        until < *began && !omitted.iter().filter_map(|other| self.instances.get(other)).any(relied_on_it)
    }

    /// Whether a server that started before this one has each message that an emitter has flushed. Among three domains, an emitter
    /// may have left out one.
    pub(crate) fn has_older_copies(&self, started: Stamp) -> bool {
        let place = |it: &Instance| it.site.map(|site| site.place).filter(|place| place.domain.is_some());
        let is_older =
            |it: &&Instance| it.may_run() && it.epoch.is_some_and(|epoch| epoch < started.as_epoch());
        let has_overlapped = |it: &&Instance| it.may_run() || it.first_link.is_some();
        Place::count_domains(self.instances.values().filter(has_overlapped).filter_map(place).chain(self.own))
            < 3
            || Place::count_domains(self.instances.values().filter(is_older).filter_map(place)) >= 2
    }

    /// The number of other named domains that count, up to two.
    fn other_domains(&self) -> usize {
        let Some(own) = self.own else { return 0 };
        let others = self.instances.values().filter_map(Instance::counted_place);
        let mut others = others.filter(|place| !place.shares_domain(own));
        others.next().map_or(0, |first| 1 + usize::from(others.any(|place| !place.shares_domain(first))))
    }

    fn cannot_flush(&self, id: InstanceId) -> bool {
        let instance = &self.instances[&id];
        let (Some(own), Some(Site { place, is_cross_domain: true, .. })) = (self.own, instance.site) else {
            return false;
        };
        let is_silent_elsewhere = |other: &Instance| {
            other.may_run()
                && !other.is_linked
                && !other.liveness.has_certainly_ended()
                && !other.is_in(place)
        };
        let is_third = |other: &Instance| other.is_linked && !other.is_in(own) && !other.is_in(place);
        !instance.is_linked
            && !self.is_reached_by_others(id)
            && !self.instances.values().any(is_silent_elsewhere)
            && instance
                .cross_domain_reporters
                .iter()
                .filter_map(|other| self.instances.get(other))
                .any(is_third)
    }

    fn write_off(&mut self, is_gone: impl Fn(&Instance) -> bool) {
        let lost =
            self.instances.values_mut().filter(|it| matches!(it.status, Status::Lost(_)) && is_gone(it));
        for site in lost.filter_map(|instance| instance.site.as_mut()) {
            site.is_written_off = true;
        }
    }
}

impl Instance {
    /// Whether it may have a log in another domain, and rounds wait for it.
    fn is_replica_outside(&self, own: Place) -> bool {
        self.status == Status::Alive && self.has_replay != Some(false) && !self.is_in(own)
    }

    /// Whether its absence from an answer shows that it has ended. An answer may be from a cache, or cover only some servers.
    fn was_dropped_by(&self, Lookup { began, is_exhaustive }: Lookup) -> bool {
        if self.site.is_some_and(|site| site.was_listed) {
            return self.gone <= began;
        }
        let was_short_lived = self.first_link.is_some()
            && self.epoch.is_some_and(|it| self.gone.on_clock(it) < LISTED_US.cast_signed());
        is_exhaustive && was_short_lived && began.us_since(self.gone) >= LISTED_US
    }
}

#[cfg(test)]
mod tests {
    use super::super::LivenessReport;
    use super::*;

    /// Server `n` has the address 10.0.0.`n`.
    fn id(server: u8) -> InstanceId {
        InstanceId([server; 6])
    }

    fn observation(server: u8, domain: u64) -> Observation {
        let place = Place { ip: [10, 0, 0, server].into(), domain: Some(DomainId(domain)) };
        Observation { place, replication_mode: ReplicationMode::CrossDomain, was_listed: false }
    }

    /// This server is in domain 0, and servers 1, 2 and so on are in these.
    fn ledger(domains: &[u64]) -> Ledger {
        let mut ledger = Ledger::at(observation(0, 0).place);
        for (server, domain) in (1..).zip(domains) {
            ledger.set_linked(id(server), true, Stamp(1));
            ledger.describe(id(server), Some(true), None);
            ledger.observe(id(server), observation(server, *domain));
            ledger.note_single_domain(id(server), Some(Stamp::ZERO));
        }
        ledger
    }

    fn end(ledger: &mut Ledger, server: u8, end: LogFate, at: u64) -> u64 {
        ledger.report(id(server), (end, Stamp(at)), Stamp(at));
        ledger.set_linked(id(server), false, Stamp(at));
        ledger.horizon().lost_until.0
    }

    fn cut_off(mut ledger: Ledger, servers: &[u8]) -> Ledger {
        servers.iter().for_each(|server| ledger.set_linked(id(*server), false, Stamp(10)));
        servers.iter().for_each(|server| ledger.give_up(id(*server), Stamp(20)));
        ledger
    }

    #[test]
    fn the_mode_follows_from_the_other_domains() {
        for (domains, lost, replication_mode) in [
            (&[0, 0][..], &[][..], ReplicationMode::Independent),
            (&[1, 1], &[], ReplicationMode::Replicated),
            (&[1, 1], &[1, 2], ReplicationMode::Independent),
            (&[1, 2], &[], ReplicationMode::CrossDomain),
            (&[1, 2], &[1], ReplicationMode::CrossDomain),
            (&[1, 2, 0], &[1, 2], ReplicationMode::Fenced),
        ] {
            assert_eq!(
                cut_off(ledger(domains), lost).update_mode(None, Stamp(30)),
                replication_mode,
                "{domains:?}"
            );
        }
        let mut unnamed = cut_off(Ledger { own: None, ..ledger(&[1, 2]) }, &[1, 2]);
        assert_eq!(unnamed.update_mode(None, Stamp(30)), ReplicationMode::Independent);
    }

    #[test]
    fn only_another_domain_confirms_a_loss() {
        for (by, replication_mode) in [(3, ReplicationMode::CrossDomain), (2, ReplicationMode::Replicated)] {
            let mut ledger = cut_off(ledger(&[1, 2, 0]), &[1]);
            ledger.confirm_lost(id(by));
            assert_eq!(ledger.update_mode(None, Stamp(30)), replication_mode);
        }
    }

    #[test]
    fn cross_domain_mode_outlasts_the_third_domain_until_the_second_has_responded() {
        for (has_responded, replication_mode) in
            [(false, ReplicationMode::Fenced), (true, ReplicationMode::Independent)]
        {
            let mut ledger = ledger(&[1, 2]);
            ledger.update_mode(None, Stamp(2));
            end(&mut ledger, 1, LogFate::Crashed, 5);
            if has_responded {
                ledger.confirm_lost(id(2));
            }
            assert_eq!(cut_off(ledger, &[2]).update_mode(None, Stamp(30)), replication_mode);
        }
    }

    #[test]
    fn a_new_server_inherits_the_mode_of_a_neighbour() {
        assert_eq!(cut_off(ledger(&[0, 1]), &[2]).update_mode(None, Stamp(30)), ReplicationMode::Fenced);
        let mut ledger = ledger(&[0, 1]);
        ledger.confirm_lost(id(2));
        assert_eq!(ledger.update_mode(None, Stamp(30)), ReplicationMode::Replicated);
    }

    #[test]
    fn a_stale_dns_answer_lifts_no_fence() {
        for (was_listed, lookup, is_fenced) in [(true, 9, true), (true, 10, false), (false, 10, true)] {
            let mut ledger = cut_off(ledger(&[1, 2]), &[1, 2]);
            for server in [1, 2] {
                ledger.observe(id(server), Observation { was_listed, ..observation(server, server.into()) });
            }
            ledger.update_mode(None, Stamp(30));
            ledger.update_mode(Some(Lookup { began: Stamp(lookup), is_exhaustive: true }), Stamp(40));
            assert_eq!(
                (ledger.is_fenced(), ledger.missed_until().0),
                (is_fenced, if is_fenced { 30 } else { 40 })
            );
        }
    }

    #[test]
    fn a_pod_that_was_never_listed_has_ended_only_if_caches_explain_that() {
        for (age_us, after_us, is_exhaustive, is_fenced) in [
            (LISTED_US - 1, LISTED_US, true, false),
            (LISTED_US, LISTED_US, true, true),
            (0, LISTED_US - 1, true, true),
            (0, LISTED_US, false, true),
        ] {
            let mut ledger = cut_off(ledger(&[1, 2]), &[1, 2]);
            for server in [1, 2] {
                ledger.describe(id(server), None, Some(10 - age_us.cast_signed()));
            }
            let began = Stamp(10 + after_us);
            ledger.update_mode(Some(Lookup { began, is_exhaustive }), began);
            assert_eq!(ledger.is_fenced(), is_fenced, "{age_us} {after_us} {is_exhaustive}");
        }
    }

    #[test]
    fn a_silent_server_counts_as_crashed_only_if_it_cannot_be_flushing() {
        let site = ledger(&[1]).instances[&id(1)].site;
        let silent = LivenessReport { id: id(1), is_linked: false, ran_until: Stamp(1), lost: None, site };
        let replicated =
            LivenessReport { site: site.map(|it| Site { is_cross_domain: false, ..it }), ..silent };
        for (case, replication_mode, by, report, also_silent, has_crashed) in [
            ("with its neighbour", ReplicationMode::CrossDomain, 3, silent, 2, true),
            ("with another domain", ReplicationMode::CrossDomain, 3, silent, 4, false),
            ("another mode here", ReplicationMode::Replicated, 3, silent, 1, false),
            ("another mode there", ReplicationMode::CrossDomain, 3, replicated, 1, false),
            (
                "lost there",
                ReplicationMode::CrossDomain,
                3,
                LivenessReport { lost: Some(Stamp(5)), ..silent },
                1,
                false,
            ),
            (
                "linked there",
                ReplicationMode::CrossDomain,
                3,
                LivenessReport { is_linked: true, ..silent },
                1,
                false,
            ),
            ("a reporter in its domain", ReplicationMode::CrossDomain, 2, silent, 1, false),
            ("a reporter in this domain", ReplicationMode::CrossDomain, 4, silent, 1, false),
        ] {
            let mut ledger = ledger(&[1, 1, 2, 0]);
            ledger.observe(id(1), Observation { replication_mode, ..observation(1, 1) });
            ledger.set_linked(id(1), false, Stamp(10));
            ledger.merge_liveness(id(by), report, Stamp(11));
            let ledger = cut_off(ledger, &[1, also_silent]);
            assert_eq!(matches!(ledger.instances[&id(1)].status, Status::Ended(..)), has_crashed, "{case}");
        }
    }

    #[test]
    fn ends_in_one_domain_count_as_one_for_messages_with_a_copy_outside() {
        for (until, horizons) in [(Some(0), [0, 0, 20]), (Some(5), [0, 5, 20]), (None, [0, 10, 20])] {
            let mut ledger = ledger(&[1, 1, 2]);
            ledger.note_single_domain(id(1), until.map(Stamp));
            assert_eq!(
                [1, 2, 3].map(|it| end(&mut ledger, it, LogFate::Crashed, 10 * u64::from(it))),
                horizons
            );
        }
    }

    #[test]
    fn a_backup_covers_only_the_ends_that_its_keeper_knew_of() {
        let handover = |successor| LogFate::HandedOver { successor: id(successor), began: Stamp(20) };
        for (began, omitted, successor, horizon) in
            [(15, 3, 4, 0), (5, 3, 4, 10), (15, 2, 4, 10), (15, 3, 1, 10)]
        {
            let mut ledger = ledger(&[1, 2, 1, 3]);
            end(&mut ledger, 2, handover(1), 10);
            ledger.note_backup(id(1), Backup { began: Stamp(began), omitted: vec![id(omitted)] });
            end(&mut ledger, 3, handover(successor), 20);
            assert_eq!(end(&mut ledger, 1, LogFate::Crashed, 30), horizon);
        }
    }
}
