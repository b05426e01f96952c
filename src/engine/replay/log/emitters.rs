//! How far this server has each emitter's messages (pure).
//!
//! A client has one cursor for all its live rooms, so it must get an emitter's messages without a hole. Each message names its predecessor,
//! and servers compare their newest numbers in every backfill. A server that is behind fetches the difference from the other's journal.
//!
//! Invariant: an origin's `last` grows only by the next message, or with a [`Continuity::Hole`], which gates the origin for all clients until a
//! backfill has fetched what their rooms lack.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};

use super::Entry;
use crate::base::hash::HashMap;
use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::offset::Offset;

/// Above this many origins, the one that has been quiet for longest is forgotten. Its next message then costs a backfill.
const MAX_ORIGINS: usize = 4096;
/// The most messages in the journal of an origin. A server that is further behind has a hole.
const MAX_JOURNAL: usize = 16_384;
/// Coverage stays this far behind the watermark, in microseconds, because servers stamp the arrival of the same message at slightly different times.
const COVERAGE_MARGIN_US: u64 = 200_000;

/// What a server tells the others about an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) newest: Offset,
    /// By when the origin's first message and its newest one had reached a server.
    pub(crate) first_arrival: Stamp,
    pub(crate) last_arrival: Stamp,
}

/// How a message or a summary relates to what this server has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Continuity {
    /// Nothing is new. The message had reached a server by this stamp.
    Known(Stamp),
    Next,
    /// Messages are missing here.
    Hole,
}

#[derive(Debug, Default)]
pub(crate) struct Emitters {
    origins: HashMap<InstanceId, Origin>,
    /// Counts the changes.
    pub(crate) version: u64,
    /// Every live room has all emitter messages that had reached any server by this stamp.
    covered: Stamp,
    /// The last arrival among the forgotten origins.
    forgotten_until: Stamp,
    /// The number of origins that have appeared since the last checkpoint.
    pub(crate) new_origins: usize,
}

#[derive(Debug, Default)]
struct Origin {
    last: u64,
    first_arrival: Stamp,
    last_arrival: Stamp,
    /// All messages after the number `journal_after`, while the log has them.
    journal: VecDeque<(u64, Weak<Entry>)>,
    journal_after: u64,
    /// Whether only other servers may have some of its messages.
    has_hole: bool,
    /// The coverage that clients got before this server knew the origin.
    unknown_until: Stamp,
    version: u64,
}

impl Emitters {
    /// Notes a message that follows the number `previous`. Unless it is known, [`journal`](Self::journal) must follow.
    pub(crate) fn accept(&mut self, offset: Offset, previous: u64, arrival: Stamp) -> Continuity {
        let version = self.version + 1;
        let origin = self.origin(offset.origin, arrival);
        if offset.number <= origin.last {
            return Continuity::Known(origin.last_arrival.min(arrival));
        }
        let is_hole = previous > origin.last;
        if is_hole {
            origin.has_hole = true;
            origin.journal.clear();
            origin.journal_after = previous;
        }
        origin.last = offset.number;
        origin.last_arrival = origin.last_arrival.max(arrival);
        origin.version = version;
        self.version = version;
        if is_hole { Continuity::Hole } else { Continuity::Next }
    }

    /// Adds the message that was just accepted to its journal.
    pub(crate) fn journal(&mut self, entry: &Arc<Entry>) {
        let offset = entry.message.offset;
        let Some(origin) = self.origins.get_mut(&offset.origin) else { return };
        origin.journal.push_back((offset.number, Arc::downgrade(entry)));
        if origin.journal.len() > MAX_JOURNAL {
            origin.trim_journal();
        }
    }

    /// Notes the summary of another server, after the attempt to fetch the difference. Returns whether that leaves a hole.
    pub(crate) fn learn(&mut self, summary: &Summary) -> bool {
        if self.is_forgotten(summary) {
            return false;
        }
        let origin = self.origin(summary.newest.origin, summary.first_arrival);
        origin.first_arrival = origin.first_arrival.min(summary.first_arrival);
        if summary.newest.number == origin.last {
            origin.last_arrival = origin.last_arrival.min(summary.last_arrival);
        }
        self.accept(summary.newest, summary.newest.number, summary.last_arrival) == Continuity::Hole
    }

    /// Whether another server may have more messages of the emitter with the origin `own`. `linked` has the origins of all linked emitters.
    /// An emitter that has never used its own origin may use a [late one](InstanceId::late_origin), which its link does not reveal.
    pub(crate) fn may_lag(&self, own: InstanceId, linked: &[InstanceId], summaries: &[Summary]) -> bool {
        let uses_own = self.knows(own) || summaries.iter().any(|it| it.newest.origin == own);
        let may_use = |origin| if uses_own { origin == own } else { !linked.contains(&origin) };
        summaries.iter().any(|it| may_use(it.newest.origin) && self.behind(it).is_some())
    }

    /// Whether a summary shows messages from before the [coverage](Self::covered) that clients got. Its server was in another cluster then.
    /// True once for each origin.
    pub(crate) fn is_contradicted_by(&mut self, summary: &Summary) -> bool {
        let Some(origin) = self.origins.get_mut(&summary.newest.origin) else { return false };
        let is_contradicted =
            self.forgotten_until < summary.first_arrival && summary.first_arrival <= origin.unknown_until;
        if is_contradicted {
            origin.unknown_until = Stamp::ZERO;
        }
        is_contradicted
    }

    /// A backfill in which all servers sent their summaries is complete.
    pub(crate) fn cover(&mut self, watermark: Stamp) {
        self.covered = self.covered.max(watermark.minus_us(COVERAGE_MARGIN_US));
    }

    /// Drops the messages that have left the log from the journals.
    pub(crate) fn expire(&mut self) {
        for origin in self.origins.values_mut() {
            while origin.journal.front().is_some_and(|(_, entry)| entry.strong_count() == 0) {
                origin.trim_journal();
            }
            origin.journal.shrink_to(2 * origin.journal.len());
        }
    }

    /// The coverage for clients. `None` in a cluster without emitters.
    pub(crate) fn covered(&self) -> Option<Stamp> {
        (self.covered > Stamp::ZERO && !self.is_empty()).then_some(self.covered)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    /// The origins that have changed after a version.
    pub(crate) fn summaries(&self, after: u64) -> impl Iterator<Item = Summary> {
        let origins = (after < self.version).then_some(&self.origins).into_iter().flatten();
        origins.filter(move |(_, origin)| origin.version > after).map(|(id, origin)| Summary {
            newest: Offset { origin: *id, number: origin.last },
            first_arrival: origin.first_arrival,
            last_arrival: origin.last_arrival,
        })
    }

    /// This server's newest offset, if it is behind a summary.
    pub(crate) fn behind(&self, summary: &Summary) -> Option<Offset> {
        let number = self.origins.get(&summary.newest.origin).map_or(0, |origin| origin.last);
        (number < summary.newest.number && !self.is_forgotten(summary))
            .then_some(Offset { number, ..summary.newest })
    }

    /// All messages after an offset. `None` if this server lacks one of them.
    pub(crate) fn after(&self, offset: Offset) -> Option<Vec<Arc<Entry>>> {
        let journal =
            &self.origins.get(&offset.origin).filter(|it| it.journal_after <= offset.number)?.journal;
        let first = journal.partition_point(|(number, _)| *number <= offset.number);
        journal.range(first..).map(|(_, entry)| entry.upgrade()).collect()
    }

    /// The origins of which only other servers may have some messages.
    pub(crate) fn with_holes(&self) -> impl Iterator<Item = InstanceId> {
        self.origins.iter().filter(|(_, origin)| origin.has_hole).map(|(id, _)| *id)
    }

    /// By when a message and all before it had reached some server.
    pub(crate) fn arrived_by(&self, offset: Offset) -> Option<Stamp> {
        self.origins.get(&offset.origin).filter(|it| offset.number <= it.last).map(|it| it.last_arrival)
    }

    pub(crate) fn knows(&self, origin: InstanceId) -> bool {
        self.origins.contains_key(&origin)
    }

    fn is_forgotten(&self, summary: &Summary) -> bool {
        !self.knows(summary.newest.origin) && summary.last_arrival <= self.forgotten_until.min(self.covered)
    }

    fn origin(&mut self, id: InstanceId, first_arrival: Stamp) -> &mut Origin {
        if !self.knows(id) {
            self.new_origins += 1;
            if self.origins.len() >= MAX_ORIGINS
                && let Some((arrival, oldest)) =
                    self.origins.iter().map(|(id, it)| (it.last_arrival, *id)).min()
            {
                self.origins.remove(&oldest);
                self.forgotten_until = self.forgotten_until.max(arrival);
            }
        }
        self.origins.entry(id).or_insert_with(|| Origin {
            first_arrival,
            unknown_until: self.covered,
            ..Origin::default()
        })
    }
}

impl Origin {
    fn trim_journal(&mut self) {
        if let Some((number, _)) = self.journal.pop_front() {
            self.journal_after = number;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::replay::log::ReplayLog;
    use crate::engine::replay::log::tests::message;

    const ORIGIN: InstanceId = InstanceId([1; 6]);

    fn offset(number: u64) -> Offset {
        Offset { origin: ORIGIN, number }
    }

    fn receive(emitters: &mut Emitters, log: &mut ReplayLog, number: u64) -> Continuity {
        let continuity = emitters.accept(offset(number), number - 1, Stamp(number));
        if !matches!(continuity, Continuity::Known(_)) {
            emitters.journal(&log.add(message(ORIGIN, number, &[1]), 0).0);
        }
        continuity
    }

    fn count_after(emitters: &Emitters, number: u64) -> Option<usize> {
        emitters.after(offset(number)).map(|entries| entries.len())
    }

    #[test]
    fn a_journal_never_serves_across_a_hole_or_a_dropped_message() {
        let mut emitters = Emitters::default();
        let mut log = ReplayLog::new(usize::MAX);
        let results = [1, 2, 2, 5, 6].map(|number| receive(&mut emitters, &mut log, number));
        assert_eq!(
            results,
            [
                Continuity::Next,
                Continuity::Next,
                Continuity::Known(Stamp(2)),
                Continuity::Hole,
                Continuity::Next
            ]
        );
        assert_eq!([3, 4, 6].map(|number| count_after(&emitters, number)), [None, Some(2), Some(0)]);
        log.expire(i64::MAX);
        assert_eq!(count_after(&emitters, 4), None);
        emitters.expire();
        assert_eq!([5, 6].map(|number| count_after(&emitters, number)), [None, Some(0)]);
    }

    #[test]
    fn a_journal_is_limited() {
        let mut emitters = Emitters::default();
        let mut log = ReplayLog::new(usize::MAX);
        (1..=MAX_JOURNAL as u64 + 1).for_each(|number| _ = receive(&mut emitters, &mut log, number));
        assert_eq!([0, 1].map(|number| count_after(&emitters, number)), [None, Some(MAX_JOURNAL)]);
    }

    #[test]
    fn a_summary_reveals_a_hole_once_and_is_passed_on() {
        let summary = Summary { newest: offset(7), first_arrival: Stamp(10), last_arrival: Stamp(20) };
        let mut emitters = Emitters::default();
        assert_eq!(emitters.behind(&summary), Some(offset(0)));
        assert_eq!([(); 2].map(|()| emitters.learn(&summary)), [true, false]);
        assert!(emitters.behind(&summary).is_none() && !emitters.is_contradicted_by(&summary));
        assert_eq!(Vec::from_iter(emitters.summaries(0)), [summary]);
        assert_eq!(emitters.summaries(emitters.version).count(), 0);
    }

    #[test]
    fn an_unknown_origin_from_before_the_coverage_refutes_it() {
        let summary = Summary { newest: offset(7), first_arrival: Stamp(10), last_arrival: Stamp(20) };
        let mut emitters = Emitters::default();
        emitters.cover(Stamp(10 + COVERAGE_MARGIN_US));
        emitters.learn(&summary);
        assert_eq!([(); 2].map(|()| emitters.is_contradicted_by(&summary)), [true, false]);
    }

    #[test]
    fn the_quietest_origin_is_forgotten_and_not_learned_again() {
        let summary = |index: u64| {
            let origin = InstanceId([0, 0, 0, 0, (index >> 8) as u8, index as u8]);
            Summary {
                newest: Offset { origin, number: 1 },
                first_arrival: Stamp(index),
                last_arrival: Stamp(index),
            }
        };
        let mut emitters = Emitters::default();
        (1..=MAX_ORIGINS as u64 + 1).for_each(|index| _ = emitters.learn(&summary(index)));
        emitters.cover(Stamp(2 * COVERAGE_MARGIN_US));
        assert!(!emitters.learn(&summary(1)) && !emitters.knows(summary(1).newest.origin));
        assert_eq!(emitters.origins.len(), MAX_ORIGINS);
    }

    #[test]
    fn an_origin_of_no_linked_emitter_may_belong_to_one_that_has_not_used_its_own() {
        let [own, other, late] = [1, 2, 3].map(|byte| InstanceId([byte; 6]));
        let lags = |origins: &[InstanceId], emitters: &Emitters| {
            let summary = |&origin| Summary {
                newest: Offset { origin, number: 1 },
                first_arrival: Stamp(9),
                last_arrival: Stamp(9),
            };
            emitters.may_lag(own, &[own, other], &origins.iter().map(summary).collect::<Vec<_>>())
        };
        let mut emitters = Emitters::default();
        assert_eq!([own, other, late].map(|origin| lags(&[origin], &emitters)), [true, false, true]);
        emitters.accept(Offset { origin: own, number: 1 }, 0, Stamp(9));
        assert!(!lags(&[own, other, late], &emitters));
    }
}
