//! What other servers know of an instance without a link here, and whether this server may go on without it (pure).
//!
//! A silent server that runs can flush with any server that it reaches. So its silence counts as an end only while no server has a link to it,
//! and only until one has heard it again. Each response to a round brings that evidence, so no position is given without it.

use serde::{Deserialize, Serialize};

use super::{Cause, Instance, Ledger, LogFate, OUTAGE_US, RECENT_US, Site, Status};
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;

/// What one server knows of an instance.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LivenessReport {
    pub(crate) id: InstanceId,
    pub(crate) is_linked: bool,
    /// The instance was running at this stamp.
    pub(crate) ran_until: Stamp,
    /// When the server declared it lost.
    pub(crate) lost: Option<Stamp>,
    /// For an instance in a named domain. It travels in a part of its own.
    #[serde(skip)]
    pub(crate) site: Option<Site>,
}

impl Ledger {
    /// The instances without a link that may be running, for which a round asks the others.
    pub(crate) fn absent(&self, now: Stamp) -> Vec<InstanceId> {
        let may_run = |instance: &Instance| match instance.status {
            Status::Alive | Status::Unreachable(_) => true,
            Status::Lost(_) if instance.counted_place().is_some() => true,
            Status::Lost(at) | Status::Ended(LogFate::Crashed, at) => now.us_since(at) < RECENT_US,
            Status::Ended(LogFate::HandedOver { .. }, _) => false,
        };
        self.instances.iter().filter(|(_, it)| !it.is_linked && may_run(it)).map(|(id, _)| *id).collect()
    }

    /// The liveness reports for a response: one for each `absent` instance, and one for each that has linked or was lost since ledger version `after`.
    pub(crate) fn liveness_reports(
        &self,
        absent: &[InstanceId],
        after: u64,
        now: Stamp,
    ) -> Vec<LivenessReport> {
        let is_news = |instance: &Instance| match instance.status {
            Status::Lost(at) => now.us_since(at) < RECENT_US || instance.counted_place().is_some(),
            _ => instance.is_linked,
        };
        let asked = absent.iter().filter_map(|id| self.instances.get_key_value(id));
        let changed = (after < self.version).then_some(&self.instances).into_iter().flatten();
        let report = |(id, instance): (&InstanceId, &Instance)| LivenessReport {
            id: *id,
            is_linked: instance.is_linked,
            ran_until: instance.ran_until,
            lost: if let Status::Lost(at) = instance.status { Some(at) } else { None },
            site: instance.shared_site(),
        };
        asked.chain(changed.filter(|(_, it)| it.version > after && is_news(it))).map(report).collect()
    }

    /// Merges a liveness report that the server `from` has sent. Call it before the records of the same response.
    pub(crate) fn merge_liveness(&mut self, from: InstanceId, report: LivenessReport, now: Stamp) {
        let LivenessReport { id, is_linked, ran_until, lost, site } = report;
        let Some(instance) = self.instances.get_mut(&id) else {
            if let Some(at) = lost.filter(|_| self.make_room()) {
                self.instance(id).status = Status::Lost(at);
                self.instance(id).inherit(site);
                self.note_end(id, at, true);
            }
            return;
        };
        instance.ran_until = instance.ran_until.max(ran_until);
        instance.reached_by.retain(|reporter| *reporter != from);
        instance.cross_domain_reporters.retain(|reporter| *reporter != from);
        if instance.is_linked {
            return;
        }
        instance.inherit(site);
        let confirms_mode = !is_linked && lost.is_none() && site.is_some_and(|site| site.is_cross_domain);
        instance.cross_domain_reporters.extend((confirms_mode && instance.may_run()).then_some(from));
        instance.reached_by.extend(is_linked.then_some(from));
        let (status, ran_until, is_stranger) =
            (instance.status, instance.ran_until, instance.first_link.is_none());
        match (status, lost) {
            (Status::Lost(_), _) if is_linked => self.revive(id, now),
            (Status::Lost(at) | Status::Ended(LogFate::Crashed, at), _) if ran_until > at => {
                self.revive(id, now);
            }
            // This server never had a link to the instance, so it adopts the finding instead of waiting for its own resume window.
            (Status::Alive, Some(at)) if is_stranger && ran_until <= at && !self.is_reached_by_others(id) => {
                self.lose(id, at)
            }
            // The same for its end, which the DNS may show only to a server that knew its age.
            (Status::Lost(_), Some(at)) if is_stranger && ran_until <= at => {
                if let Some((own, theirs)) = self.instance(id).site.as_mut().zip(site) {
                    own.is_written_off |= theirs.is_written_off;
                }
            }
            _ => {}
        }
    }

    /// Notes that an origin was running at a stamp. Returns whether positions may have passed messages that it still has to send.
    pub(crate) fn note_running(&mut self, origin: InstanceId, stamp: Stamp) -> bool {
        let mut note = |id| {
            let instance = self.instances.get_mut(&id)?;
            instance.ran_until = instance.ran_until.max(stamp);
            let was_skipped = instance.was_skipped || instance.status != Status::Alive;
            if !was_skipped {
                instance.heard_until = instance.heard_until.max(stamp);
            }
            Some(was_skipped)
        };
        note(origin).or_else(|| note(origin.event_origin())).unwrap_or(false)
    }

    /// An instance has responded, so its link has brought all its earlier messages, or reported their gap.
    pub(crate) fn responded(&mut self, id: InstanceId) {
        if let Some(instance) = self.instances.get_mut(&id).filter(|it| it.status == Status::Alive) {
            (instance.was_skipped, instance.is_returning) = (false, false);
        }
    }

    /// Stops waiting for an instance that has not responded within the resume window.
    pub(crate) fn give_up(&mut self, id: InstanceId, now: Stamp) {
        if !self.is_alive(id) {
            return;
        }
        self.abandon_room_list(id, now);
        if self.is_reached_by_others(id) {
            let instance = self.instance(id);
            (instance.status, instance.was_skipped) = (Status::Unreachable(now), true);
            self.record(Cause::BrokenLink, &[id], now);
            tracing::debug!(?id, ?now, "only other servers have a link to an instance");
        } else if !self.presume_crash(id, now) {
            self.lose(id, now);
        }
    }

    /// Gives up on the unreachable instances to which no server has had a link for `window_us`.
    pub(crate) fn check_unreachable(&mut self, window_us: u64, now: Stamp) {
        for id in self.unreachable().collect::<Vec<_>>() {
            if self.is_reached_by_others(id) {
                self.instance(id).status = Status::Unreachable(now);
            } else if matches!(self.instance(id).status, Status::Unreachable(at) if now.us_since(at) >= window_us)
                && !self.presume_crash(id, now)
            {
                self.lose(id, now);
            }
        }
    }

    /// The instances that run, and that rounds no longer wait for.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = InstanceId> {
        self.instances.iter().filter(|(_, it)| matches!(it.status, Status::Unreachable(_))).map(|(id, _)| *id)
    }

    /// An instance that had counted as ended is running, so positions were given without its messages. Rounds wait for it again.
    pub(super) fn revive(&mut self, id: InstanceId, now: Stamp) {
        let instance = self.instance(id);
        (instance.status, instance.crashed_from, instance.was_skipped) = (Status::Alive, None, true);
        instance.passed_after = Some(instance.heard_until).filter(|stamp| *stamp > Stamp::ZERO);
        instance.is_returning = true;
        instance.site = instance.site.map(|site| Site { is_written_off: false, ..site });
        instance.cross_domain_reporters = Vec::new();
        instance.crash_reporters = Vec::new();
        self.record(Cause::Returned, &[id], now);
        tracing::debug!(?id, ?now, "an instance is back after it had ended or was declared lost");
        self.touch(id);
        self.settle(id, now);
    }

    pub(super) fn is_reached_by_others(&self, id: InstanceId) -> bool {
        self.instances[&id].reached_by.iter().any(|it| self.is_linked(*it))
    }

    fn lose(&mut self, id: InstanceId, at: Stamp) {
        self.abandon_room_list(id, at);
        let instance = self.instance(id);
        instance.status = Status::Lost(at);
        instance.backup = None;
        let was_skipped = instance.was_skipped;
        self.record(Cause::Silent, &[id], at);
        self.horizons.note_end(at);
        self.note_end(id, at, true);
        if was_skipped {
            self.record(Cause::Omitted, &[id], at);
        } else if self.has_lost_two_domains(at) {
            self.record(Cause::CutOff, &[id], at);
        }
        self.crashes += 1;
        tracing::debug!(?id, ?at, "an instance is declared lost");
        self.touch(id);
    }

    /// Whether the servers that were just declared lost may hold both copies of a message. Then this server may be the one that is cut off.
    fn has_lost_two_domains(&self, now: Stamp) -> bool {
        let is_recent = |it: &&Instance| {
            it.first_link.is_some() && matches!(it.status, Status::Lost(at) if now.us_since(at) < OUTAGE_US)
        };
        let mut lost = self.instances.values().filter(is_recent);
        lost.next().is_some_and(|first| lost.any(|other| !other.fails_with(first)))
    }
}
