//! Judges every replay verdict against the global history, which no single server knows.
//!
//! "Complete" implies that the page has every message since it joined, or since its last "incomplete". "Incomplete" implies that the stated
//! reason holds. In addition, no page gets a message twice, out of order, or one for which it was never selected: from before its join, after its
//! removal, or despite `except`. Every exception is an [`Excuse`], and is counted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use roomcast_testing::socketio::replay::Room;

use super::server::Source;
use super::tally::{self, Excuse, Tally};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// The test observes events up to one tick late, and a join has a grace period of 50 ms.
const MOMENT: Duration = Duration::from_millis(150);
/// Within this time, a crash is detected and pages have their next position.
const NOTICED: Duration = Duration::from_secs(5);
/// Peers give up on a server that is unresponsive for about this long. Links need a moment to recover.
const GIVEN_UP: Duration = Duration::from_secs(12);
/// The room whose messages exceed the replay log's memory limit.
pub(super) const BUSY: &str = "busy";

/// A message. Its id is its index.
#[derive(Debug)]
pub(super) struct Said {
    pub(super) room: Room,
    /// A second room.
    pub(super) also: Option<String>,
    pub(super) except: Option<String>,
    /// The number of the process that emitted it.
    pub(super) process: usize,
    pub(super) source: Source,
    pub(super) at: Duration,
    /// When the cluster must have it. For an emitter, that is when `flush` has succeeded, or when it has run undisturbed for long enough.
    pub(super) due: Duration,
    /// When a flush of its server first succeeded after it.
    pub(super) flushed: Option<Duration>,
}

impl Said {
    fn is_for(&self, room: &Room) -> bool {
        self.room == *room || (self.also.is_some() && self.also == *room)
    }
}

/// The global record of messages and faults.
#[derive(Default)]
pub(super) struct History {
    /// The retention time of the replay log.
    pub(super) kept: Duration,
    pub(super) has_domains: bool,
    pub(super) said: Vec<Said>,
    /// The processes that were killed, and when.
    pub(super) crashes: BTreeMap<usize, Duration>,
    /// When each server was last killed.
    pub(super) kills: BTreeMap<String, Duration>,
    /// The periods in which a server drained.
    pub(super) drains: Vec<Range<Duration>>,
    /// The index in `drains` of each process that has drained.
    pub(super) drained: BTreeMap<usize, usize>,
    /// The processes that began to drain in a silence, and reported at their end that no server had all their messages.
    pub(super) left_unheard: BTreeSet<usize>,
    /// The periods in which a server was stalled or partitioned, or a link was broken.
    pub(super) silences: Vec<Range<Duration>>,
    /// The indexes of those in which a server was cut off from all others, and was not in cross-domain mode.
    pub(super) partitions: Vec<usize>,
    /// The periods in which at most one server ran.
    pub(super) alone: Vec<Range<Duration>>,
    /// The periods in which the queue of a link dropped messages.
    pub(super) overflows: Vec<Range<Duration>>,
    /// The processes whose emitter sends nothing to the clients without replay.
    pub(super) only_kept: BTreeSet<usize>,
    pub(super) clock_jumps: Vec<Duration>,
    /// When any user was removed from a room.
    pub(super) removals: Vec<Duration>,
    /// The periods in which an emitter was partitioned from some servers.
    pub(super) emitter_cuts: Vec<Range<Duration>>,
}

/// A client without replay that stays on one server, and gets the messages of emitters.
pub(super) struct PlainClient {
    /// It has connected in the tick that began then. A tick in which a server stops can take a second.
    pub(super) absent_until: Duration,
    pub(super) connected: Range<Duration>,
    pub(super) got: Arc<Mutex<Vec<usize>>>,
    /// The jumps of its server's clock, each with the number of messages that had arrived.
    pub(super) jumps: Vec<(usize, Duration)>,
}

impl PlainClient {
    /// Describes the first violation. Only a partition or a stall excuses a missing message.
    pub(super) fn judge(&self, history: &History, tally: &mut Tally) -> Option<String> {
        let got = self.got.lock();
        let mut newest = BTreeMap::new();
        for (index, id) in got.iter().enumerate() {
            let said = &history.said[*id];
            if newest.insert(said.process, id) >= Some(id) {
                return Some(format!("twice or out of order: {id} {said:?}"));
            }
            // A paused emitter can deliver to a new server after the due time. A jump until then makes the client seem older by as much.
            let jumped: Duration = self.jumps.iter().filter(|(got, _)| *got <= index).map(|(_, by)| by).sum();
            let by_jump = (said.at + jumped >= self.absent_until).then_some(Excuse::EarlyByInexactClocks);
            if said.at + MOMENT < self.absent_until
                && !tally.accepts(history.excuse_early(said.at..said.due).or(by_jump))
            {
                return Some(format!("from before {:?}: {id} {said:?}", self.connected));
            }
        }
        for (id, said) in history.said.iter().enumerate() {
            if said.source != Source::Emitter
                || history.only_kept.contains(&said.process)
                || !self.connected.contains(&said.at)
            {
                continue;
            }
            tally.plain_messages += 1;
            if got.contains(&id) {
                continue;
            }
            let excuse = tally::first([
                (Excuse::ServerEndedFirst, said.due >= self.connected.end),
                (Excuse::EmitterCutOff, history.is_cut(&(said.at..said.due))),
                (Excuse::InexactClocks, history.has_inexact_clocks(said.at..said.due)),
            ]);
            if !tally.accepts(excuse) {
                return Some(format!("missing in {:?}: {id} {said:?}", self.connected));
            }
        }
        None
    }
}

/// The messages and verdicts that one page has received.
#[derive(Default)]
pub(super) struct Witness {
    /// When it got each message.
    pub(super) got: BTreeMap<usize, Duration>,
    /// By process, whichever origin it has used. Messages that are not kept pass every gate, so they have an order of their own.
    newest: BTreeMap<(usize, bool, Room), usize>,
    pub(super) rooms: BTreeMap<Room, Membership>,
    /// When the application first admitted it to each room.
    pub(super) admitted: BTreeMap<Room, Duration>,
    /// The periods between its removal from a room and its next admission.
    pub(super) removals: BTreeMap<String, Vec<Range<Duration>>>,
    /// When the page got a ticket for a room for which it had none.
    pub(super) ticketed: BTreeMap<String, Vec<Duration>>,
    /// When its last connection ended.
    pub(super) left: Duration,
    verdicts: Vec<Verdict>,
    pub(super) wrong: Vec<String>,
    /// The excuses that were applied as messages arrived.
    on_arrival: Tally,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Membership {
    /// The page must receive all messages from this time on.
    pub(super) owed_from: Duration,
    /// When the room was last live on a connection that the page read.
    pub(super) live_until: Duration,
}

#[derive(Debug)]
struct Verdict {
    room: Room,
    membership: Membership,
    /// When the page lost its connection, when it requested the replay, and when it got the verdict.
    left: Duration,
    asked: Duration,
    at: Duration,
    reason: Option<String>,
}

impl Witness {
    pub(super) fn receive(&mut self, id: usize, history: &History, now: Duration) {
        let said = &history.said[id];
        // After a clock jump, a new connection can get a message from just before its join. Without an offset, the duplicate goes
        // undetected.
        let may_repeat = said.source == Source::Unkept
            && now < said.at + 2 * SECOND
            && history.clock_jumps.iter().any(|jump| overlaps(&(said.at..now), &(*jump..*jump), NOTICED));
        let excuse = may_repeat.then_some(Excuse::TwiceAfterClockJump);
        if self.got.insert(id, now).is_some() && !self.on_arrival.accepts(excuse) {
            self.wrong.push(format!("twice: {id} {said:?} at {now:?}"));
        }
        let newest =
            self.newest.entry((said.process, said.source == Source::Unkept, said.room.clone())).or_default();
        // A message from the moment before a join, or from before an incomplete replay, can come behind newer ones.
        let is_owed = self.rooms.get(&said.room).is_some_and(|room| room.owed_from <= said.at);
        // Once peers have given up on a server, its messages come from them, and also from the server itself if it returns.
        let is_given_up = |silence: &Range<Duration>| {
            silence.end - silence.start >= GIVEN_UP && overlaps(&(said.at..said.at), silence, NOTICED)
        };
        let excuse = || {
            tally::first([
                (Excuse::LateFromBeforeJoin, !is_owed),
                // There is no order across rooms from different `rejoin` calls.
                (Excuse::LateToTwoRooms, said.also.is_some()),
                (Excuse::LateAfterGiveUp, history.silences.iter().any(is_given_up)),
                (Excuse::LateAfterCrash, history.excuse_unsent(said).is_some()),
            ])
        };
        if id < *newest && !self.on_arrival.accepts(excuse()) {
            self.wrong.push(format!("order: {id} {said:?} after {newest}, at {now:?}"));
        }
        if said.also.is_none() {
            *newest = id.max(*newest);
        }
        let is_early =
            self.admitted.iter().all(|(room, admitted)| !said.is_for(room) || said.at + MOMENT < *admitted);
        if is_early && !self.on_arrival.accepts(history.excuse_early(said.at..now)) {
            self.wrong.push(format!(
                "rights: {id} {said:?} at {now:?}, admitted {:?}",
                self.admitted.get(&said.room)
            ));
        }
        let removal_from = |room: &Room| self.removal_during(room.as_deref()?, said.at);
        let mut own = self.admitted.keys().filter(|room| said.is_for(room));
        let removals: Option<Vec<_>> = own.by_ref().map(removal_from).collect();
        if let Some(removal) = removals.and_then(|all| all.into_iter().max_by_key(|it| it.start))
            && !self.on_arrival.accepts(history.excuse_after_removal(removal.start..now))
        {
            self.wrong.push(format!("removed: {id} {said:?} at {now:?}, not a member in {removal:?}"));
        }
        if said.except.as_ref().is_some_and(|room| self.held_ticket(room, said.at)) {
            self.wrong.push(format!("excepted: {id} {said:?} at {now:?}"));
        }
    }

    /// The period in which the user was certainly no member of a room at a time, because of a removal.
    fn removal_during(&self, room: &str, at: Duration) -> Option<Range<Duration>> {
        self.removals.get(room)?.iter().find(|it| it.start + MOMENT < at && at + MOMENT < it.end).cloned()
    }

    /// Whether the user was certainly a member of a room at a time, and its page had got the ticket.
    fn held_ticket(&self, room: &str, at: Duration) -> bool {
        let mut removals = self.removals.get(room).into_iter().flatten();
        let ticketed = self.ticketed.get(room).into_iter().flatten().filter(|time| **time <= at).max();
        ticketed.is_some_and(|since| !removals.any(|it| overlaps(&(*since..at + MOMENT), it, MOMENT)))
    }

    /// Whether a message may have excepted the user.
    fn may_be_excepted(&self, said: &Said) -> bool {
        said.except.as_ref().is_some_and(|room| {
            self.admitted.get(&Some(room.clone())).is_some_and(|admitted| *admitted <= said.at + MOMENT)
                && self.removal_during(room, said.at).is_none()
        })
    }

    /// Records a verdict for a room. After "incomplete", the page reloads the room.
    pub(super) fn record_verdict(
        &mut self,
        room: &Room,
        reason: Option<&str>,
        asked: Duration,
        now: Duration,
    ) {
        let Some(membership) = self.rooms.get_mut(room) else { return };
        let (room, reason) = (room.clone(), reason.map(str::to_owned));
        let is_incomplete = reason.is_some();
        self.verdicts.push(Verdict {
            room,
            membership: *membership,
            left: self.left,
            asked,
            at: now,
            reason,
        });
        if is_incomplete {
            membership.owed_from = now;
        }
    }

    /// The reasons that the page was given.
    pub(super) fn reasons(&self) -> Vec<&str> {
        self.verdicts.iter().filter_map(|verdict| verdict.reason.as_deref()).collect()
    }

    pub(super) fn verdicts(&self) -> usize {
        self.verdicts.len()
    }

    /// Describes each violation. A later crash can excuse a missing message, so this needs the complete history.
    pub(super) fn judge(&self, history: &History, tally: &mut Tally) -> Vec<String> {
        let mut wrong = self.wrong.clone();
        // Several verdicts cover the same message, which counts once.
        let mut covered = BTreeSet::new();
        let mut flushed = BTreeSet::new();
        let mut excused = BTreeSet::new();
        for verdict in &self.verdicts {
            if let Some(reason) = &verdict.reason {
                let mut owed = history.said_to(&verdict.room, verdict.membership.owed_from..verdict.at);
                tally.needless +=
                    usize::from(reason == "lost" && owed.all(|(id, _)| self.got.contains_key(&id)));
                if !tally.accepts(self.excuse_incomplete(verdict, reason, history)) {
                    wrong.push(format!("no such reason: {verdict:?}"));
                }
                continue;
            }
            let mut missing = Vec::new();
            for (id, said) in history.said_to(&verdict.room, verdict.membership.owed_from..verdict.asked) {
                covered.insert(id);
                flushed.extend(said.flushed.map(|_| id));
                if !self.lacks(id, verdict.at) || self.may_be_excepted(said) {
                    continue;
                }
                match verdict.excuse_missing(said, history) {
                    Some(excuse) => _ = excused.insert((id, excuse)),
                    None => missing.push((id, said)),
                }
            }
            if let Some(first) = missing.first() {
                wrong.push(format!(
                    "wrongly complete: {verdict:?} lacks {} messages, first {first:?}",
                    missing.len()
                ));
            }
        }
        tally.verdicts += self.verdicts.len();
        tally.messages += covered.len();
        tally.flushed_messages += flushed.len();
        excused.into_iter().for_each(|(_, excuse)| tally.count(excuse));
        *tally += self.on_arrival.clone();
        wrong
    }

    /// Why the stated reason of an incomplete verdict holds.
    fn excuse_incomplete(&self, verdict: &Verdict, reason: &str, history: &History) -> Option<Excuse> {
        let Verdict { room, membership, asked, at, .. } = verdict;
        let gap = history.gap_start(membership.live_until)..*at;
        // An idle page has a position that is up to a ping old.
        let since_position = history.gap_start(gap.start.saturating_sub(25 * SECOND))..*at;
        let mut to_room = history.said_to(room, since_position.clone()).map(|(_, said)| said);
        match reason {
            "expired" => {
                let is_expired =
                    |said: &Said, after| said.at + history.kept + after < *at + history.jumped(&gap);
                let expired_since = |start: Duration| {
                    let lacked = history
                        .said_to(room, start..*at)
                        .filter(|(id, _)| self.lacks(*id, membership.live_until));
                    lacked.map(|(_, said)| said).filter(|said| is_expired(said, Duration::ZERO))
                };
                // No server knows how much of an interrupted replay the page received.
                let missed_from = membership.live_until.saturating_sub(*at - gap.start + SECOND);
                // An emitter may deliver a message long after it was emitted.
                let is_delayed = |said: &Said| said.source == Source::Emitter && said.due >= gap.start;
                let mut removals = room.iter().filter_map(|room| self.removals.get(room)).flatten();
                let is_forgotten = |removal: &Duration| {
                    *removal + history.kept + 25 * SECOND < *at && since_position.start <= *removal
                };
                let has_ended = removals.any(|it| overlaps(&gap, it, MOMENT))
                    || history.removals.iter().any(is_forgotten);
                let mut excepted =
                    history.said_to(room, gap.clone()).filter_map(|(_, said)| said.except.as_ref());
                tally::first([
                    (Excuse::TicketEnded, has_ended),
                    (Excuse::MissedExpired, expired_since(missed_from).next().is_some()),
                    (Excuse::DelayedExpired, expired_since(Duration::ZERO).any(is_delayed)),
                    (Excuse::ExpiredSincePosition, to_room.any(|said| is_expired(said, 35 * SECOND))),
                    (
                        Excuse::ExceptInDoubt,
                        excepted.any(|room| self.admitted.contains_key(&Some(room.clone()))),
                    ),
                ])
            }
            "evicted" => (room.as_deref() == Some(BUSY)).then_some(Excuse::BusyRoomEvicted),
            "unkept" => {
                // A server does not know the room of a broadcast that it has dropped at the full buffer of a connected page.
                let is_dropped = |(id, said): (usize, &Said)| {
                    let is_owed = self.admitted.contains_key(&said.room) && (*asked..*at).contains(&said.at);
                    said.source == Source::Unkept && is_owed && !self.got.contains_key(&id)
                };
                tally::first([
                    (Excuse::UnkeptInGap, to_room.any(|said| said.source == Source::Unkept)),
                    (Excuse::UnkeptDropped, history.said.iter().enumerate().any(is_dropped)),
                ])
            }
            "lost" => history.excuse_lost(&gap),
            _ => None,
        }
    }

    /// Whether the page did not have the message at that time.
    fn lacks(&self, id: usize, at: Duration) -> bool {
        self.got.get(&id).is_none_or(|got| *got > at)
    }
}

impl Verdict {
    /// Why this complete verdict holds although the page lacks the message.
    fn excuse_missing(&self, said: &Said, history: &History) -> Option<Excuse> {
        let was_flushed = said.flushed.is_some_and(|at| at < self.asked);
        let excuse = tally::first([
            (Excuse::EmittedAtJoin, said.at < self.membership.owed_from + MOMENT),
            (Excuse::EmittedAtReconnect, said.at + MOMENT >= self.asked && !was_flushed),
            (Excuse::NotYetDue, said.due >= self.asked),
            // A connected page is only guaranteed the messages that are kept for replay.
            (Excuse::UnkeptWhileConnected, said.source == Source::Unkept && said.at <= self.left),
            (Excuse::SidesApart, history.are_apart(said, self.at)),
            (Excuse::PresumedCrashed, !was_flushed && history.is_presumed_crashed(said, self.at)),
        ]);
        excuse.or_else(|| history.excuse_unsent(said))
    }
}

impl History {
    /// The messages to a room in a period, with their ids.
    fn said_to(&self, room: &Room, during: Range<Duration>) -> impl Iterator<Item = (usize, &Said)> {
        self.said.iter().enumerate().filter(move |(_, said)| said.is_for(room) && during.contains(&said.at))
    }

    /// Why the message may have been lost with its server before any peer had it. The guarantee excludes that case, unless it was flushed.
    fn excuse_unsent(&self, said: &Said) -> Option<Excuse> {
        let is_cut_off = |silence: &Range<Duration>| overlaps(&(said.at..said.at + MOMENT), silence, NOTICED);
        let outlasts = |end: &Duration| {
            self.left_unheard.contains(&said.process)
                || self.silences.iter().any(|it| is_cut_off(it) && overlaps(&(*end..*end), it, SECOND))
        };
        let drained =
            self.drained.get(&said.process).map(|drain| &self.drains[*drain].end).filter(|end| outlasts(end));
        let crash = self.crashes.get(&said.process).or(drained).filter(|_| said.flushed.is_none())?;
        let is_cut_off = self.silences.iter().any(is_cut_off);
        tally::first([
            (Excuse::CrashBeforeSend, *crash < said.at + 100 * MS),
            (Excuse::CrashAfterSilence, is_cut_off),
            (Excuse::CrashAfterUnkept, said.source == Source::Unkept),
        ])
    }

    /// Whether the message is from a partition that had outlasted the resume window at this time, or at the end of the message's server.
    fn are_apart(&self, said: &Said, at: Duration) -> bool {
        let drained = self.drained.get(&said.process).map(|drain| &self.drains[*drain].end);
        let end = self.crashes.get(&said.process).or(drained);
        self.partitions.iter().map(|index| &self.silences[*index]).any(|partition| {
            let apart = partition.start + GIVEN_UP..partition.end.saturating_add(NOTICED);
            let is_over_by = |time: &Duration| partition.end >= apart.start && apart.contains(time);
            let was_safe =
                said.at + NOTICED < partition.start || said.flushed.is_some_and(|at| at < partition.start);
            !was_safe && (is_over_by(&at) || end.is_some_and(is_over_by))
        })
    }

    /// Whether the message is from a silence that had counted as a crash by this time, and whose server was not back yet.
    fn is_presumed_crashed(&self, said: &Said, at: Duration) -> bool {
        let is_given_up = |silence: &Range<Duration>| {
            let given_up = silence.start + GIVEN_UP..silence.end;
            !given_up.is_empty()
                && said.at + NOTICED >= silence.start
                && overlaps(&(at..at), &given_up, NOTICED)
        };
        self.has_domains && said.source != Source::Emitter && self.silences.iter().any(is_given_up)
    }

    /// Why a message that was in flight in this period may reach a client that joined after it was emitted.
    fn excuse_early(&self, during: Range<Duration>) -> Option<Excuse> {
        self.has_inexact_clocks(during).then_some(Excuse::EarlyByInexactClocks)
    }

    /// Why a leave command may not have reached a server in the period that begins with it.
    fn excuse_after_removal(&self, during: Range<Duration>) -> Option<Excuse> {
        let is_lost = self.crashes.values().any(|at| (during.start..during.start + MOMENT).contains(at));
        (is_lost || self.has_inexact_clocks(during)).then_some(Excuse::RemovalDelayed)
    }

    /// Whether an emitter may have been unable to reach a running server.
    pub(super) fn is_cut(&self, during: &Range<Duration>) -> bool {
        self.emitter_cuts.iter().chain(&self.silences).any(|cut| overlaps(during, cut, NOTICED))
    }

    /// Whether the witnesses of a crash were replaced or crashed just after it, or a clock jump ended their links. Only a link reveals a
    /// crash, so the others cannot tell the crashed server from a stalled one.
    pub(super) fn has_forgotten_crash(&self, during: &Range<Duration>) -> bool {
        self.crashes.values().map(|at| *at..*at).any(|crash| {
            let is_unseen = self.drains.iter().any(|drain| overlaps(drain, &crash, NOTICED))
                || self.crashes.values().any(|next| crash.end < *next && *next < crash.end + NOTICED)
                || self.clock_jumps.iter().any(|jump| (crash.start..crash.end + NOTICED).contains(jump));
            is_unseen && overlaps(during, &crash, NOTICED)
        })
    }

    /// Whether this server's crash had no witness, and the others were still waiting for it in a period. It has none during a silence, or if
    /// a second crash overlaps with it, as for [`Excuse::UnconfirmedCrash`]. The workers of a host end at one instant, and count as one crash.
    pub(super) fn is_unconfirmed_crash(&self, server: &str, during: &Range<Duration>) -> bool {
        self.kills.get(server).is_some_and(|at| {
            let with_another = self.crashes.values().any(|it| it != at && it.abs_diff(*at) < 2 * SECOND);
            (with_another || self.silences.iter().any(|it| (it.start..=it.end).contains(at)))
                && overlaps(during, &(*at..*at + GIVEN_UP), 2 * NOTICED)
        })
    }

    /// Whether an emitter may have given up on a message in a long partition, and reported that during the gap. A flush makes a message due
    /// without a silent server, for which the emitter still holds it until the partition ends.
    fn may_have_given_up(&self, gap: &Range<Duration>) -> bool {
        self.said.iter().any(|said| {
            let cut =
                self.emitter_cuts.iter().find(|cut| said.source == Source::Emitter && cut.contains(&said.at));
            let held = said.at..cut.map_or(said.due, |cut| cut.end.max(said.due));
            held.end > said.at + GIVEN_UP && self.is_cut(&held) && overlaps(gap, &held, NOTICED)
        })
    }

    fn has_inexact_clocks(&self, during: Range<Duration>) -> bool {
        self.clock_jumps.iter().any(|jump| overlaps(&during, &(*jump..*jump), 30 * SECOND))
            || self.silences.iter().any(|silence| overlaps(&during, silence, NOTICED))
    }

    /// A jump makes messages older on its server, by at most the longest pause that it does not notice.
    fn jumped(&self, gap: &Range<Duration>) -> Duration {
        SECOND * self.clock_jumps.iter().filter(|jump| **jump < gap.end).count() as u32
    }

    /// The time from which the end of a server counts as part of a gap. No page gets a position while a server is unresponsive.
    fn gap_start(&self, live_until: Duration) -> Duration {
        let crashes = self.crashes.values().map(|at| *at..*at);
        let mut blocked: Vec<_> = crashes.chain(self.silences.iter().chain(&self.drains).cloned()).collect();
        blocked.sort_by_key(|time| std::cmp::Reverse(time.end));
        blocked.iter().fold(live_until.saturating_sub(SECOND), |start, time| {
            if time.end + NOTICED >= start { start.min(time.start.saturating_sub(SECOND)) } else { start }
        })
    }

    /// Why the servers may have lost messages of the gap.
    fn excuse_lost(&self, gap: &Range<Duration>) -> Option<Excuse> {
        let during = |times: &[Range<Duration>]| times.iter().any(|time| overlaps(gap, time, Duration::ZERO));
        let crashes: BTreeSet<_> = self.crashes.iter().filter(|(_, at)| gap.contains(*at)).collect();
        let has_single_copies = |crash: Duration| {
            let before = gap.start..crash + NOTICED;
            self.drains.iter().chain(&self.alone).any(|time| overlaps(&before, time, Duration::ZERO))
        };
        // The peers cannot confirm a crash during a partition or without a witness, and give up on the server as on a silent one.
        let is_unconfirmed = |(process, crash): (&usize, &Duration)| {
            let is_near = |time: &Range<Duration>| overlaps(time, &(*crash..*crash), NOTICED);
            let with_another =
                self.crashes.iter().any(|(other, at)| other != process && at.abs_diff(*crash) < NOTICED);
            (with_another || self.silences.iter().any(is_near))
                && overlaps(gap, &(*crash..*crash + GIVEN_UP + NOTICED), NOTICED)
        };
        let is_given_up = |silence: &Range<Duration>| {
            silence.end - silence.start >= GIVEN_UP && overlaps(gap, silence, NOTICED)
        };
        let is_recent = |jump: &Duration| overlaps(gap, &(*jump..*jump), 30 * SECOND);
        let is_cut_off = |drain: &Range<Duration>| {
            overlaps(gap, drain, GIVEN_UP + NOTICED)
                && self.silences.iter().any(|silence| silence.contains(&drain.start))
        };
        tally::first([
            (Excuse::SeveralCrashes, crashes.len() > 1),
            (Excuse::UnconfirmedCrash, self.crashes.iter().any(is_unconfirmed)),
            (Excuse::CrashWithOneCopy, crashes.iter().any(|(_, at)| has_single_copies(**at))),
            (Excuse::ServerGivenUp, self.silences.iter().any(is_given_up)),
            (Excuse::ClockJump, self.clock_jumps.iter().any(is_recent)),
            (Excuse::NoSuccessor, during(&self.alone) && during(&self.drains)),
            (Excuse::DrainWhileCutOff, self.drains.iter().any(is_cut_off)),
            (Excuse::EmitterGaveUp, self.may_have_given_up(gap)),
            (Excuse::QueueOverflowed, during(&self.overflows)),
        ])
    }
}

/// Whether `one` overlaps `other`, or the time `after` it.
fn overlaps(one: &Range<Duration>, other: &Range<Duration>, after: Duration) -> bool {
    one.start <= other.end.saturating_add(after) && other.start <= one.end
}
