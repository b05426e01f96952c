//! What the end of an instance means after the earlier ones: whether they may have held both copies of a message (pure).

use super::{Cause, Host, Instance, Ledger, LogFate, Record, Site, Status};
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

/// The most silent servers that one handover covers. For further ones, it counts as an earlier end.
const MAX_COVERED: usize = 256;
/// Within this time, in microseconds, all servers have given up on one that the first has given up on.
const DECIDED_US: u64 = 15_000_000;

impl Ledger {
    /// An instance has said in its goodbye that it was idle. It only had copies for the servers that ran since it `started`, so that is a
    /// handover of nothing.
    pub(crate) fn note_idle_end(&mut self, id: InstanceId, started: Stamp, now: Stamp) {
        // Another server may know it without having heard the goodbye.
        if !self.contains(id) {
            self.merge(Record::with_log(id), now);
        }
        if let Some(instance) = self.instances.get(&id).filter(|it| it.may_run()) {
            let began = instance.first_link.unwrap_or(now).min(started);
            self.note_handover(id, LogFate::HandedOver { successor: id, began }, now);
        }
    }

    /// The handover of an instance includes the messages of these silent servers.
    pub(crate) fn note_covered(&mut self, id: InstanceId, servers: Vec<InstanceId>) {
        if let Some(instance) = self.instances.get_mut(&id).filter(|it| it.covered.is_empty()) {
            instance.covered.extend(servers.into_iter().take(MAX_COVERED));
        }
    }

    /// The instances with a log whose messages a successor may have left out.
    pub(crate) fn may_count_as_alive(&self, now: Stamp) -> impl Iterator<Item = InstanceId> {
        let may_count = move |it: &Instance| match it.status {
            Status::Alive | Status::Unreachable(_) => !it.has_announced_handover,
            Status::Ended(LogFate::Crashed, at) | Status::Lost(at) => now.us_since(at) < DECIDED_US,
            Status::Ended(LogFate::HandedOver { .. }, _) => false,
        };
        self.instances
            .iter()
            .filter(move |(_, it)| it.has_replay != Some(false) && may_count(it))
            .map(|(id, _)| *id)
    }

    /// Applies a reported end.
    pub(super) fn settle(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        // A crash was a mistake if the instance has run since.
        instance.reported.take_if(|(end, at)| *end == LogFate::Crashed && instance.ran_until > *at);
        let Some((end, _)) = instance.reported.filter(|_| instance.may_run() && !instance.is_linked) else {
            return;
        };
        let Instance {
            has_replay,
            has_announced_handover,
            single_copy_until,
            gone,
            host,
            site,
            was_skipped,
            ..
        } = *instance;
        if end == LogFate::Crashed && self.may_be_firewalled(id) {
            return;
        }
        let host = host.filter(|_| end == LogFate::Crashed);
        let covered = &self.instances[&id].covered;
        let is_handed_over =
            matches!(end, LogFate::HandedOver { began, .. } if !self.has_crash_since(began, covered));
        if !is_handed_over {
            self.count_covering_ends(id);
        }
        self.abandon_room_list(id, now);
        match has_replay {
            _ if is_handed_over => {}
            Some(true) => {
                let previous_end = self.previous_end(host, site).max(single_copy_until);
                if !self.is_backed_up(id, previous_end) {
                    if previous_end == single_copy_until {
                        self.record(Cause::SingleCopy, &[id], previous_end);
                    } else {
                        self.record_second_end(Cause::SecondEnd, id, previous_end);
                    }
                }
            }
            Some(false) => self.record(Cause::WithoutReplay, &[id], now),
            None => self.record(Cause::EarlyEnd, &[id], now),
        }
        if was_skipped && !has_announced_handover {
            self.record(Cause::Omitted, &[id], now);
        }
        tracing::debug!(?id, ?end, ?has_replay, ?now, horizon = ?self.horizon(), "an instance has ended");
        self.instance(id).status = Status::Ended(end, now);
        self.instance(id).backup = None;
        self.crashes += u64::from(!has_announced_handover);
        if has_replay != Some(false) {
            self.note_end(id, gone, end == LogFate::Crashed);
            self.horizons.note_end(gone);
        }
        self.touch(id);
    }

    /// Also names the first other server that had ended at `until` or later.
    fn record_second_end(&mut self, cause: Cause, id: InstanceId, until: Stamp) {
        let ends = self.instances.iter().filter_map(|(other, instance)| match instance.status {
            Status::Ended(..) => Some((instance.gone, *other)),
            Status::Lost(at) => Some((at, *other)),
            Status::Alive | Status::Unreachable(_) => None,
        });
        let earlier = ends.filter(|(at, other)| *at >= until && *other != id).min();
        let servers = Vec::from_iter(earlier.map(|(_, other)| other).into_iter().chain([id]));
        self.record(cause, &servers, until);
    }

    /// The last end that may have taken one copy of a message whose other copy is on this host and in this domain.
    fn previous_end(&self, host: Option<Host>, site: Option<Site>) -> Stamp {
        let limits =
            [self.with_ends_elsewhere(host).map(|it| it.until), self.ends_in(site).map(|it| it.until)];
        limits.into_iter().flatten().fold(self.last_end, Stamp::min)
    }

    /// Raises the stamp of a host to the last end that was no crash there.
    fn with_ends_elsewhere(&self, host: Option<Host>) -> Option<Host> {
        let Host { ip, until } = host?;
        let elsewhere = self.crashed_host.filter(|it| it.ip == ip).map_or(self.last_end, |it| it.until);
        Some(Host { ip, until: until.max(elsewhere) })
    }

    pub(super) fn note_end(&mut self, id: InstanceId, gone: Stamp, is_crash: bool) {
        let is_covering = !is_crash && !self.instances[&id].covered.is_empty();
        if !is_covering {
            self.count_covering_ends(id);
        }
        let Instance { host, site, ref covered, .. } = self.instances[&id];
        let host = host.filter(|_| is_crash);
        let mut missed_until = self.previous_end(host, site);
        if !is_crash {
            // A successor leaves out the messages of a crashed server if it has not noticed that crash yet.
            let crashes = self.instances.iter().filter(|(id, _)| !covered.contains(id));
            missed_until = missed_until.min(crashes.map(|(_, it)| it.last_crash).max().unwrap_or_default());
        }
        if missed_until > self.missed_until() {
            self.record_second_end(Cause::SecondEndBeforeRound, id, missed_until);
        }
        if is_crash {
            self.instance(id).last_crash = gone;
        }
        if is_covering && self.covering_ends.len() < MAX_COVERED {
            self.covering_ends.push((id, gone));
        } else {
            self.count_end(host, site, gone);
        }
    }

    /// Counts the handovers that did not cover an instance as ends before its own.
    fn count_covering_ends(&mut self, id: InstanceId) {
        for (drained, gone) in std::mem::take(&mut self.covering_ends) {
            match self.instances.get(&drained) {
                Some(instance) if instance.covered.contains(&id) => self.covering_ends.push((drained, gone)),
                instance => self.count_end(None, instance.and_then(|it| it.site), gone),
            }
        }
    }

    fn count_end(&mut self, crashed_host: Option<Host>, site: Option<Site>, gone: Stamp) {
        self.crashed_host = self.with_ends_elsewhere(crashed_host);
        self.domain_ends = self.ends_in(site);
        self.last_end = self.last_end.max(gone);
    }

    /// Whether an instance has gone silent together with a crashed one on another host and in another domain. The two may be one side of a rejecting firewall, even
    /// if two servers have each found just one of their ports closed.
    ///
    /// A server that never had a link to the instance follows one that counts both as crashed, as it would have if that response had been
    /// its first. It has no evidence of its own, such as a newer process with the same id.
    pub(super) fn may_be_firewalled(&self, id: InstanceId) -> bool {
        let is_uncertain = |it: &&Instance| it.host.is_some() && !it.liveness.has_certainly_ended();
        let Some(instance) = self.instances.get(&id).filter(is_uncertain) else { return false };
        self.instances.values().any(|other| {
            let is_elsewhere = other.host.is_some() && !instance.fails_with(other);
            let is_decided = instance.first_link.is_none()
                && instance.crash_reporters.iter().any(|it| other.crash_reporters.contains(it));
            is_elsewhere
                && !is_decided
                && matches!(other.status, Status::Ended(LogFate::Crashed, _))
                && other.gone > instance.ran_until
        })
    }

    pub(crate) fn has_crash_since(&self, began: Stamp, except: &[InstanceId]) -> bool {
        self.instances.iter().filter(|(id, _)| !except.contains(id)).any(|(_, instance)| {
            match instance.status {
                Status::Ended(LogFate::Crashed, stamp) | Status::Lost(stamp) => stamp >= began,
                Status::Alive | Status::Unreachable(_) | Status::Ended(LogFate::HandedOver { .. }, _) => {
                    false
                }
            }
        })
    }
}
