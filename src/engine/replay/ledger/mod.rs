//! The ledger of server instances: which ones must respond to a backfill, and what their ends mean for old messages (pure).
//!
//! Every logged message has a copy on its origin and on one more server, and a draining server hands its log over. So a single end is
//! harmless. A crash after an earlier end may take the last copy of anything older than that end, and moves the [`Horizon`] there. A server
//! that merely stops responding may still accept messages, so it moves the horizon to the present.
//!
//! The second copy is on another [`Host`] if there is one. Then crashes on one host count as a single end, as when a pod with several
//! workers is killed. [`ends`] has these rules, and [`domains`] extends them to named failure domains.
//!
//! Servers exchange their ledgers in every backfill, which is how a new server inherits the history of the cluster. [`liveness_reports`] decides when
//! a silent server counts as ended, and [`room_lists`] which losses are possible when it returns.

mod cause;
mod domains;
mod ends;
mod horizon;
mod liveness_reports;
mod room_lists;

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub(crate) use self::cause::{Cause, Scope};
use self::domains::DomainEnds;
pub(crate) use self::domains::{Backup, Lookup, Observation, Site};
use self::horizon::Horizons;
pub(crate) use self::horizon::{Horizon, PossibleLoss};
pub(crate) use self::liveness_reports::LivenessReport;
pub(crate) use self::room_lists::PendingRoomList;
use super::clock::Stamp;
use crate::base::domain::{Place, ReplicationMode};
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::{InstanceId, NodeId};
use crate::engine::router::Replica;
use crate::peers::liveness::{EndSignal, Evidence, Liveness};

/// The maximum number of instances. Above it, the oldest ends are forgotten, and clients with a position from these servers get the verdict
/// [`Lost`](super::Incomplete::Lost).
const MAX_INSTANCES: usize = 4096;
/// For this time after an end, in microseconds, logs may have messages of the instance.
const RECENT_US: u64 = 400_000_000;
/// For this time, in microseconds, an end without a handover notice does not count as a crash yet. A server that has just started can miss the
/// handover notice, and learns of the handover from the others.
const HANDOVER_NOTICE_US: u64 = 600_000;
/// Servers that are declared lost within this time, in microseconds, count as one outage.
const OUTAGE_US: u64 = 60_000_000;

/// What has become of the log of an instance that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogFate {
    /// Its process has ended without a handover.
    Crashed,
    /// `successor` has its log, except for the messages of servers that were alive at the stamp `began`.
    HandedOver { successor: InstanceId, began: Stamp },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Alive,
    /// With the stamp at which the end was detected.
    Ended(LogFate, Stamp),
    /// It had not responded by this stamp, and no server had a link to it.
    Lost(Stamp),
    /// It has not responded either, but another server had a link to it at this stamp. This server gives no positions meanwhile.
    Unreachable(Stamp),
}

/// The servers that share an IP address, and the stamp after which their messages have a copy elsewhere.
///
/// A server learns this only from other hosts, and only while it is a replica for them. Otherwise the stamp could grow without its
/// knowledge. Once the link has ended, it passes its knowledge on, for example to the restarted workers of that host.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Host {
    pub(crate) ip: IpAddr,
    pub(crate) until: Stamp,
}

#[derive(Debug, Default)]
struct Instance {
    /// Its server id, if it has had a peer here.
    name: Option<NodeId>,
    status: Status,
    /// A reported end, and when it was detected. It takes effect when the link has closed, because frames may still arrive until then.
    reported: Option<(LogFate, Stamp)>,
    /// The stamp from which it counts as crashed, unless another end is reported.
    crashed_from: Option<Stamp>,
    /// The stamp by which it was gone: its link here had ended, and its end was first noticed. The wait for a handover notice does not count.
    gone: Stamp,
    /// Whether its handover notice has arrived here, and with it all its messages for this server.
    has_announced_handover: bool,
    /// When it last counted as crashed or lost.
    last_crash: Stamp,
    /// The silent servers whose messages its handover includes.
    covered: Vec<InstanceId>,
    /// The newest stamp that its link has brought without a gap.
    heard_until: Stamp,
    /// Its `heard_until` when it last returned after it had counted as crashed or lost.
    passed_after: Option<Stamp>,
    /// Whether it has not responded since that return.
    is_returning: bool,
    pending_room_list: Option<PendingRoomList>,
    /// See [`Ledger::note_late_meeting`].
    late_meeting: Option<Stamp>,
    /// Whether a request of it has arrived, or the clients have been told that none did.
    is_meeting_resolved: bool,
    /// See [`Ledger::diverge`].
    has_diverged: bool,
    /// Whether the ledger has applied the start of a link, and not yet its end.
    is_linked: bool,
    first_link: Option<Stamp>,
    /// As last read from its peer, which the ledger outlives.
    liveness: Liveness,
    /// The latest stamp at which it is known to have run.
    ran_until: Stamp,
    /// While it has no link here: the servers that have one, by their latest responses.
    reached_by: Vec<InstanceId>,
    /// The servers without a link to it that last saw it in cross-domain mode, and have not declared it lost.
    cross_domain_reporters: Vec<InstanceId>,
    /// The linked servers whose ledgers count it as recently crashed.
    crash_reporters: Vec<InstanceId>,
    /// Whether rounds have completed without it while it ran, and it has not responded since.
    was_skipped: bool,
    /// Its own [`Horizon::single_copy_until`].
    single_copy_until: Stamp,
    host: Option<Host>,
    site: Option<Site>,
    backup: Option<Backup>,
    /// Whether it has a log. `None` until it has reported that.
    has_replay: Option<bool>,
    /// The stamp at which its monotonic clock was 0.
    epoch: Option<i64>,
    /// The version of the ledger at the last change.
    version: u64,
}

impl Instance {
    /// Whether it has not counted as ended yet.
    fn may_run(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Unreachable(_))
    }

    /// Whether the two share a host or a domain that has the second copies of its messages elsewhere.
    fn fails_with(&self, other: &Self) -> bool {
        let ip = |instance: &Self| instance.host.map(|host| host.ip);
        (ip(self).is_some() && ip(self) == ip(other))
            || (self.replicated_domain().is_some() && self.replicated_domain() == other.replicated_domain())
    }
}

/// An instance on the wire.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) id: InstanceId,
    pub(crate) ended: Option<(LogFate, Stamp)>,
    /// For an instance that has ended: the stamp by which it was gone.
    pub(crate) gone: Stamp,
    pub(crate) has_replay: Option<bool>,
    pub(crate) epoch: Option<i64>,
    /// For an instance without a link. It travels in a part of its own.
    #[serde(skip)]
    pub(crate) host: Option<Host>,
    /// For an instance in a named domain. It also travels in a part of its own.
    #[serde(skip)]
    pub(crate) site: Option<Site>,
    /// See [`Ledger::note_covered`]. It has a part of its own too.
    #[serde(skip)]
    pub(crate) covered: Vec<InstanceId>,
    /// See [`Ledger::note_late_meeting`]. It has a part of its own too.
    #[serde(skip)]
    pub(crate) late_meeting: Option<Stamp>,
}

impl Record {
    /// An instance with a log, of which nothing else is known.
    pub(crate) fn with_log(id: InstanceId) -> Self {
        Self {
            id,
            ended: None,
            gone: Stamp::ZERO,
            has_replay: Some(true),
            epoch: None,
            host: None,
            site: None,
            covered: Vec::new(),
            late_meeting: None,
        }
    }

    /// An instance with a log that has ended without a handover.
    pub(crate) fn crashed(id: InstanceId, gone: Stamp, epoch: i64) -> Self {
        Self { ended: Some((LogFate::Crashed, gone)), gone, epoch: Some(epoch), ..Self::with_log(id) }
    }
}

/// All other instances that this server knows of. Methods that take `now` take the current stamp.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    instances: HashMap<InstanceId, Instance>,
    horizons: Horizons,
    /// Counts the changes.
    pub(crate) version: u64,
    /// Counts the ends after which messages of the instance may be missing on some servers.
    pub(crate) crashes: u64,
    /// Counts the instances that have started and ended between two complete rounds, without a link to this server.
    pub(crate) unseen_ends: u64,
    /// The stamp of the last end of a server with a log, as this server knows it.
    last_end: Stamp,
    /// The handovers that have covered silent servers, with their stamps. They count only once another server ends.
    covering_ends: Vec<(InstanceId, Stamp)>,
    /// The latest [`Horizon::single_copy_until`] of any other instance.
    last_single_copy: Stamp,
    /// The host of the last end, if that was a crash. Its stamp also covers the ends elsewhere.
    crashed_host: Option<Host>,
    /// Up to this stamp, messages of this server may have no copy on another host.
    pub(crate) single_host_until: Stamp,
    /// The same for another domain.
    pub(crate) single_domain_until: Stamp,
    /// The domain of the last end, if that is named.
    domain_ends: Option<DomainEnds>,
    /// The place of this server, if its domain is named.
    own: Option<Place>,
    is_cross_domain: bool,
    /// Whether a server in another domain has ever responded.
    has_heard_outside: bool,
    replication_mode: ReplicationMode,
}

impl Ledger {
    /// Notes whether this server has a link to an instance.
    pub(crate) fn set_linked(&mut self, id: InstanceId, is_linked: bool, now: Stamp) {
        if !is_linked && !self.instances.contains_key(&id) {
            return;
        }
        let instance = self.instance(id);
        if std::mem::replace(&mut instance.is_linked, is_linked) != is_linked {
            instance.gone = now;
            // While the link was down, its messages may have stayed on its host.
            instance.host.take_if(|_| is_linked);
            if is_linked {
                self.link(id, now);
            }
            self.touch(id);
        }
        let instance = self.instance(id);
        if is_linked {
            instance.crashed_from = None;
            match instance.status {
                // After a handover, a late handshake can still succeed, but carries no messages.
                Status::Alive | Status::Ended(LogFate::HandedOver { .. }, _) => {}
                Status::Ended(LogFate::Crashed, _) | Status::Lost(_) => self.revive(id, now),
                Status::Unreachable(_) => {
                    instance.status = Status::Alive;
                    self.record(Cause::BrokenLink, &[id], now);
                }
            }
        }
        self.settle(id, now);
    }

    fn link(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        instance.liveness.note(Evidence::LinkUp);
        instance.ran_until = instance.ran_until.max(now);
        instance.reached_by = Vec::new();
        instance.cross_domain_reporters = Vec::new();
        if let Some(site) = &mut instance.site {
            site.single_domain_until = None;
        }
        instance.reported.take_if(|(end, _)| *end == LogFate::Crashed);
        let was_passed = instance.was_skipped
            || matches!(instance.status, Status::Lost(_) | Status::Ended(LogFate::Crashed, _));
        if instance.first_link.is_none() {
            instance.first_link = Some(now);
            // It may not have known this server, and then its link reports no gap.
            if was_passed {
                self.record(Cause::Omitted, &[id], now);
            }
        }
    }

    /// Reads the evidence of an instance's peer. An end begins the wait for a handover notice, after which [`expire`](Self::expire) counts a
    /// crash. `now_ms` is on the clock of that evidence.
    pub(crate) fn read_liveness(&mut self, id: InstanceId, liveness: Liveness, now: Stamp, now_ms: u64) {
        let Some(instance) = self.instances.get_mut(&id) else { return };
        let before = std::mem::replace(&mut instance.liveness, liveness);
        let gone = match liveness.end() {
            Some(EndSignal::Goodbye | EndSignal::Replacement) => now,
            // It counts only once, because another server may since have shown that it was a firewall's.
            Some(EndSignal::ClosedPort) if before.end().is_none() => {
                now.minus_us(liveness.inquiry().map_or(0, |it| now_ms.saturating_sub(it.since_ms) * 1000))
            }
            Some(EndSignal::ClosedPort) | None => return,
        };
        if instance.may_run() && instance.crashed_from.is_none() {
            instance.crashed_from = Some(gone.plus_us(HANDOVER_NOTICE_US));
            instance.gone = gone;
        }
    }

    /// Adds to the last evidence of an instance that a newer process has its id.
    pub(crate) fn note_replacement(&mut self, id: InstanceId, now: Stamp, now_ms: u64) {
        let Some(mut liveness) = self.instances.get(&id).map(|instance| instance.liveness) else { return };
        liveness.note(Evidence::End(EndSignal::Replacement));
        self.read_liveness(id, liveness, now, now_ms);
    }

    /// Restarts the waits for handover notices, which a jump of the stamps would cut short.
    pub(crate) fn clock_jumped(&mut self, now: Stamp) {
        for from in self.instances.values_mut().filter_map(|instance| instance.crashed_from.as_mut()) {
            *from = now.plus_us(HANDOVER_NOTICE_US);
        }
    }

    /// Notes the end that an instance has announced to this server.
    pub(crate) fn note_handover(&mut self, id: InstanceId, end: LogFate, now: Stamp) {
        if let Some(instance) = self.instances.get_mut(&id) {
            (instance.has_announced_handover, instance.gone) = (true, now);
        }
        self.report(id, (end, now), now);
    }

    /// Marks instances as crashed if their handover notice is overdue.
    pub(crate) fn expire(&mut self, now: Stamp) {
        let is_due = |it: &Instance| it.may_run() && it.crashed_from.is_some_and(|from| from <= now);
        for id in self.instances.iter().filter(|(_, it)| is_due(it)).map(|(id, _)| *id).collect::<Vec<_>>() {
            self.report(id, (LogFate::Crashed, now), now);
        }
    }

    /// Whether a live instance has no link. Other servers may know more about it.
    pub(crate) fn has_unlinked(&self) -> bool {
        self.instances.values().any(|instance| instance.status == Status::Alive && !instance.is_linked)
    }

    /// Notes the end of an instance. A handover replaces a crash.
    fn report(&mut self, id: InstanceId, end: (LogFate, Stamp), now: Stamp) {
        let Some(instance) = self.instances.get_mut(&id) else { return };
        if instance.reported.is_none_or(|(before, _)| before == LogFate::Crashed) {
            instance.reported = Some(end);
        }
        self.settle(id, now);
    }

    /// Notes that an instance has accepted messages or clients in isolation from this server: before they first linked, or after a newer
    /// process took its id. Returns whether this is new information.
    pub(crate) fn diverge(&mut self, id: InstanceId) -> bool {
        let Some(instance) = self.instances.get_mut(&id) else { return false };
        !instance.has_announced_handover && !std::mem::replace(&mut instance.has_diverged, true)
    }

    /// Merges the horizon that an instance has sent.
    pub(crate) fn merge_horizon(&mut self, from: InstanceId, horizon: Horizon) {
        self.horizons.merge(from, horizon);
        self.last_single_copy = self.last_single_copy.max(horizon.single_copy_until);
        if let Some(instance) = self.instances.get_mut(&from) {
            instance.single_copy_until = instance.single_copy_until.max(horizon.single_copy_until);
        }
    }

    /// Notes where the replica of a message that this server has accepted is.
    pub(crate) fn note_copies(&mut self, replica: Replica, stamp: Stamp) {
        if replica == Replica::None {
            self.horizons.note_single_copy(stamp);
        }
        if replica <= Replica::SameHost {
            self.single_host_until = self.single_host_until.max(stamp);
        }
        if replica <= Replica::SameDomain {
            self.single_domain_until = self.single_domain_until.max(stamp);
        }
    }

    /// Records what an instance has reported about its host. Responses to overlapping rounds can come in any order.
    pub(crate) fn place(&mut self, id: InstanceId, host: Option<Host>) {
        if let Some(instance) = self.instances.get_mut(&id) {
            let before = instance.host.map_or(Stamp::ZERO, |host| host.until);
            instance.host = host.map(|host| Host { until: host.until.max(before), ..host });
        }
    }

    /// Clears the stamps of hosts and domains. A draining server gets no more copies, so the reports may become outdated.
    pub(crate) fn forget_hosts(&mut self) {
        for instance in self.instances.values_mut() {
            instance.host = None;
            if let Some(site) = instance.site.as_mut().filter(|site| !site.is_cross_domain) {
                site.single_domain_until = None;
            }
        }
    }

    /// Records the properties that an instance has reported about itself.
    pub(crate) fn describe(&mut self, id: InstanceId, has_replay: Option<bool>, epoch: Option<i64>) {
        let Some(instance) = self.instances.get_mut(&id) else { return };
        let before = (instance.has_replay, instance.epoch.is_some());
        (instance.has_replay, instance.epoch) =
            (instance.has_replay.max(has_replay), epoch.or(instance.epoch));
        if (instance.has_replay, instance.epoch.is_some()) != before {
            self.touch(id);
        }
    }

    /// Merges a record from another server's ledger. That server's horizon already reflects ends that this one has not seen.
    pub(crate) fn merge(&mut self, record: Record, now: Stamp) {
        let Record { id, ended, gone, has_replay, epoch, host, site, covered, late_meeting } = record;
        let known = self.instances.get(&id);
        let (is_new, epoch) = (known.is_none(), known.and_then(|known| known.epoch).or(epoch));
        if is_new && !self.make_room() {
            return;
        }
        let instance = self.instance(id);
        if !instance.is_linked {
            instance.host = instance.host.or(host);
        }
        instance.inherit(site);
        if ended.is_some() && instance.may_run() {
            instance.gone = instance.gone.max(gone);
        }
        self.describe(id, has_replay, epoch);
        self.note_covered(id, covered);
        match ended {
            Some((end, stamp)) if is_new => {
                let instance = self.instance(id);
                (instance.status, instance.gone) = (Status::Ended(end, stamp), gone);
                if has_replay != Some(false) {
                    self.note_end(id, gone, end == LogFate::Crashed);
                }
            }
            Some(end) => self.report(id, end, now),
            None => {}
        }
        if let Some(at) = late_meeting {
            self.note_late_meeting(id, at);
            if !self.instances[&id].may_run() {
                self.abandon_room_list(id, now);
            }
        }
    }

    /// Like [`merge`](Self::merge), for a record in a response of the server `from`.
    pub(crate) fn merge_from(&mut self, from: InstanceId, record: Record, now: Stamp) {
        let Record { id, ended, .. } = record;
        self.merge(record, now);
        let Some(instance) = self.instances.get_mut(&id) else { return };
        let mut reporters = std::mem::take(&mut instance.crash_reporters);
        reporters.retain(|it| *it != from && self.is_linked(*it));
        if matches!(ended, Some((LogFate::Crashed, at)) if now.us_since(at) < RECENT_US) {
            reporters.push(from);
        }
        self.instance(id).crash_reporters = reporters;
    }

    /// The records that have changed after a version.
    pub(crate) fn records(&self, after: u64) -> impl Iterator<Item = Record> {
        self.instances.iter().filter(move |(_, instance)| instance.version > after).filter_map(
            |(id, instance)| {
                let ended = match instance.status {
                    Status::Alive | Status::Unreachable(_) => None,
                    Status::Ended(end, stamp) => Some((end, stamp)),
                    Status::Lost(_) => return None,
                };
                Some(Record {
                    id: *id,
                    ended,
                    gone: instance.gone,
                    has_replay: instance.has_replay,
                    epoch: instance.epoch,
                    host: instance.host.filter(|_| !instance.is_linked),
                    site: instance.shared_site(),
                    covered: instance.covered.clone(),
                    late_meeting: instance.late_meeting,
                })
            },
        )
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = InstanceId> {
        self.instances.iter().filter(|(_, instance)| instance.status == Status::Alive).map(|(id, _)| *id)
    }

    pub(crate) fn lost(&self) -> impl Iterator<Item = InstanceId> {
        self.instances
            .iter()
            .filter(|(_, instance)| matches!(instance.status, Status::Lost(_)))
            .map(|(id, _)| *id)
    }

    /// The instances that are not alive, and whose messages other servers may still have.
    pub(crate) fn recently_ended(&self, now: Stamp) -> HashSet<InstanceId> {
        let is_recent = |instance: &Instance| match instance.status {
            Status::Alive => false,
            Status::Unreachable(_) => true,
            Status::Ended(_, stamp) | Status::Lost(stamp) => stamp.plus_us(RECENT_US) > now,
        };
        self.instances.iter().filter(|(_, instance)| is_recent(instance)).map(|(id, _)| *id).collect()
    }

    /// The origins that may not have heard of a join at this stamp, because they had no link yet or have gone since, and the stamp up to
    /// which that holds for any of them.
    pub(crate) fn unaware_of(&self, join: Stamp) -> (HashSet<InstanceId>, Stamp) {
        let until = |instance: &Instance| match instance.status {
            Status::Alive => instance.first_link.unwrap_or(Stamp(u64::MAX)),
            Status::Ended(..) => instance.gone,
            Status::Lost(at) => at,
            // The client is told.
            Status::Unreachable(_) => Stamp::ZERO,
        };
        let unaware =
            self.instances.iter().filter(|(_, it)| until(it) >= join && it.has_replay != Some(false));
        let latest = unaware.clone().map(|(_, it)| until(it)).max().unwrap_or_default();
        (unaware.flat_map(|(id, _)| id.process_origins()).collect(), latest)
    }

    /// The origins whose messages after a stamp this server may have only from other logs, and then with holes.
    pub(crate) fn relayed_after(&self, stamp: Stamp) -> HashSet<InstanceId> {
        let is_relayed = |instance: &Instance| match instance.status {
            Status::Alive | Status::Unreachable(_) => instance.was_skipped,
            Status::Ended(..) => !instance.has_announced_handover && instance.gone > stamp,
            Status::Lost(at) => at > stamp,
        };
        let relayed = self.instances.iter().filter(|(_, instance)| is_relayed(instance));
        relayed.flat_map(|(id, _)| id.process_origins()).collect()
    }

    /// Whether a server may have sent messages that neither its link nor a round up to `position` has brought.
    pub(crate) fn may_have_undelivered(&self, id: InstanceId, position: Stamp) -> bool {
        self.instances
            .get(&id)
            .is_some_and(|it| it.may_run() || (!it.has_announced_handover && it.gone >= position))
    }

    pub(crate) fn has_crashed(&self, id: InstanceId) -> bool {
        self.instances.get(&id).is_some_and(|it| matches!(it.status, Status::Ended(LogFate::Crashed, _)))
    }

    /// The servers whose instances have all crashed or handed their log over.
    pub(crate) fn ended_servers(&self) -> BTreeSet<NodeId> {
        let names = |has_ended: bool| {
            let is_wanted = move |it: &&Instance| matches!(it.status, Status::Ended(..)) == has_ended;
            self.instances.values().filter(is_wanted).filter_map(|it| it.name.as_ref())
        };
        let may_run: BTreeSet<&NodeId> = names(false).collect();
        names(true).filter(|name| !may_run.contains(name)).cloned().collect()
    }

    pub(crate) fn is_alive(&self, id: InstanceId) -> bool {
        self.instances.get(&id).is_some_and(|instance| instance.status == Status::Alive)
    }

    pub(crate) fn is_linked(&self, id: InstanceId) -> bool {
        self.instances.get(&id).is_some_and(|instance| instance.is_linked)
    }

    pub(crate) fn contains(&self, id: InstanceId) -> bool {
        self.instances.contains_key(&id)
    }

    /// Whether another server with a log is linked.
    pub(crate) fn has_replica(&self) -> bool {
        self.instances.values().any(|instance| instance.is_linked && instance.has_replay == Some(true))
    }

    fn is_lost(&self, id: InstanceId) -> bool {
        self.instances.get(&id).is_some_and(|instance| matches!(instance.status, Status::Lost(_)))
    }

    /// Whether the horizon covers everything that has happened since an instance gave out a position.
    pub(crate) fn covers_positions_of(&self, id: InstanceId) -> bool {
        self.instances.contains_key(&id) && !self.is_lost(id)
    }

    pub(crate) fn set_name(&mut self, id: InstanceId, name: &NodeId) {
        if let Some(instance) = self.instances.get_mut(&id) {
            instance.name.get_or_insert_with(|| name.clone());
        }
    }

    pub(crate) fn name(&self, id: InstanceId) -> Option<&NodeId> {
        self.instances.get(&id)?.name.as_ref()
    }

    /// A position before this stamp would not survive the next crash, or is too old already.
    pub(crate) fn safe_position(&self) -> Stamp {
        let Horizon { lost_until, unkept_until, single_copy_until, last_end, .. } = self.horizon();
        last_end.max(lost_until).max(unkept_until).max(single_copy_until).max(self.last_single_copy)
    }

    /// Returns false if the ledger is full of live instances.
    fn make_room(&mut self) -> bool {
        if self.instances.len() < MAX_INSTANCES {
            return true;
        }
        let ended = |(id, instance): (&InstanceId, &Instance)| match instance.status {
            Status::Alive | Status::Unreachable(_) => None,
            Status::Ended(_, stamp) | Status::Lost(stamp) => Some((stamp, *id)),
        };
        let oldest = self.instances.iter().filter_map(ended).min();
        oldest.is_some_and(|(_, id)| self.instances.remove(&id).is_some())
    }

    fn instance(&mut self, id: InstanceId) -> &mut Instance {
        if !self.instances.contains_key(&id) {
            self.make_room();
            self.version += 1;
        }
        let version = self.version;
        self.instances.entry(id).or_insert_with(|| Instance { version, ..Instance::default() })
    }

    fn touch(&mut self, id: InstanceId) {
        self.version += 1;
        self.instance(id).version = self.version;
    }
}

#[cfg(test)]
mod tests;
