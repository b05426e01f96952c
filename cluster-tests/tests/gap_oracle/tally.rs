//! Counts the verdicts and messages that the oracle has judged, and the excuses that it has applied.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// A reason for which the oracle tolerates a departure from the guarantees. If several hold, only the first one is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Excuse {
    /// The message is from the moment of the join, or of the reload after an incomplete verdict.
    EmittedAtJoin,
    /// The message is from the moment in which the page requested the replay.
    EmittedAtReconnect,
    /// The emitter did not have to deliver the message yet when the page requested the replay.
    NotYetDue,
    /// The message is not kept for replay, and the page was connected.
    UnkeptWhileConnected,
    /// The message's server crashed before it had to send it.
    CrashBeforeSend,
    /// The message is from a partition or a stall, and its server crashed later, or drained before that was over.
    CrashAfterSilence,
    /// The message is not kept for replay, and its server crashed later.
    CrashAfterUnkept,
    /// A partition had outlasted the resume window, and its sides had not met again.
    SidesApart,
    /// The message was not flushed, and its silent server in a named domain counted as crashed.
    PresumedCrashed,

    /// The client's server ended before the emitter had to deliver the message.
    ServerEndedFirst,
    /// A partition or a stall may have kept the emitter from a server.
    EmitterCutOff,
    /// After a clock jump, a partition or a stall, the message may have seemed older than the connection.
    InexactClocks,

    /// The page missed a message that is older than the retention time.
    MissedExpired,
    /// The same for a message that an emitter delivered late.
    DelayedExpired,
    /// A message to the room has expired since the position of an idle page.
    ExpiredSincePosition,
    /// The user was removed from the room in the gap, or was away for longer than servers remember a removal.
    TicketEnded,
    /// The user has been in a room that a message of the gap excepts, but may have had no ticket for it at that time.
    ExceptInDoubt,
    /// The room's messages exceed the replay log's memory limit.
    BusyRoomEvicted,
    /// The gap has a message that is not kept for replay.
    UnkeptInGap,
    /// A message that is not kept was dropped at the page's full buffer.
    UnkeptDropped,

    /// More than one server crashed in the gap.
    SeveralCrashes,
    /// A server crashed while a partition, a stall or another crash kept its peers from confirming that.
    UnconfirmedCrash,
    /// A server crashed after another one had drained, or while it was alone.
    CrashWithOneCopy,
    /// The peers gave up on a partitioned or stalled server.
    ServerGivenUp,
    /// A wall clock jumped.
    ClockJump,
    /// A server drained while no other one was left to take over its log.
    NoSuccessor,
    /// A server began to drain during a partition or a stall, and may have found no successor, or ended unheard.
    DrainWhileCutOff,
    /// An emitter may have given up on a message in a long partition.
    EmitterGaveUp,
    /// A link has dropped messages at its memory limit.
    QueueOverflowed,

    /// A message that is not kept came twice after a clock jump.
    TwiceAfterClockJump,
    /// A message from before the join came while the clocks could not be compared.
    EarlyByInexactClocks,
    /// A message came after a removal whose command a fault may have lost or delayed.
    RemovalDelayed,
    /// A message from before the join or the reload came behind newer ones.
    LateFromBeforeJoin,
    /// A message to two rooms came behind newer ones.
    LateToTwoRooms,
    /// A message came behind newer ones after the peers had given up on a server.
    LateAfterGiveUp,
    /// A message that its crashed server may not have sent came behind newer ones.
    LateAfterCrash,
}

/// The counts of one or more plays. A message counts once for each client that it is judged for.
#[derive(Default, Clone, Serialize, Deserialize)]
pub(super) struct Tally {
    pub(super) verdicts: usize,
    /// The verdicts "lost" for a room in which the page has got every message all the same.
    pub(super) needless: usize,
    /// The messages that the complete verdicts of pages cover.
    pub(super) messages: usize,
    /// Those among them that their server has flushed.
    pub(super) flushed_messages: usize,
    /// The flushes of servers that have succeeded, and that have failed.
    pub(super) flushes: usize,
    pub(super) failed_flushes: usize,
    /// The messages that emitters sent while a client without replay was connected.
    pub(super) plain_messages: usize,
    excuses: BTreeMap<Excuse, usize>,
}

impl Tally {
    pub(super) fn count(&mut self, excuse: Excuse) {
        *self.excuses.entry(excuse).or_default() += 1;
    }

    /// Counts the excuse, if there is one. Returns whether there is.
    pub(super) fn accepts(&mut self, excuse: Option<Excuse>) -> bool {
        excuse.inspect(|excuse| self.count(*excuse)).is_some()
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.verdicts += other.verdicts;
        self.needless += other.needless;
        self.messages += other.messages;
        self.flushed_messages += other.flushed_messages;
        self.flushes += other.flushes;
        self.failed_flushes += other.failed_flushes;
        self.plain_messages += other.plain_messages;
        for (excuse, count) in other.excuses {
            *self.excuses.entry(excuse).or_default() += count;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            verdicts,
            needless,
            messages,
            flushed_messages,
            flushes,
            failed_flushes,
            plain_messages,
            excuses,
        } = self;
        write!(
            out,
            "judged {verdicts} verdicts ({needless} needlessly lost), {messages} messages to pages, {plain_messages} to plain clients"
        )?;
        write!(
            out,
            "\n  {:<17} {flushes} succeeded, {failed_flushes} failed, {flushed_messages} messages to pages",
            "flushes"
        )?;
        let mut unlisted = excuses.clone();
        for (title, row) in ROWS {
            let cell = |excuse| format!("{excuse:?} {}", unlisted.remove(excuse).unwrap_or(0));
            write!(out, "\n  {title:<17} {}", row.iter().map(cell).collect::<Vec<_>>().join(", "))?;
        }
        assert!(unlisted.is_empty(), "add these excuses to `ROWS`: {unlisted:?}");
        Ok(())
    }
}

/// The first excuse whose condition holds.
pub(super) fn first<const N: usize>(excuses: [(Excuse, bool); N]) -> Option<Excuse> {
    excuses.into_iter().find_map(|(excuse, holds)| holds.then_some(excuse))
}

/// The excuses, by the departure that they tolerate.
const ROWS: [(&str, &[Excuse]); 7] = {
    use Excuse::*;
    [
        ("missing at a page", &[EmittedAtJoin, EmittedAtReconnect, NotYetDue, UnkeptWhileConnected]),
        (
            "missing by fault",
            &[CrashBeforeSend, CrashAfterSilence, CrashAfterUnkept, SidesApart, PresumedCrashed],
        ),
        ("missing, plain", &[ServerEndedFirst, EmitterCutOff, InexactClocks]),
        (
            "verdict lost",
            &[
                SeveralCrashes,
                UnconfirmedCrash,
                CrashWithOneCopy,
                ServerGivenUp,
                ClockJump,
                NoSuccessor,
                DrainWhileCutOff,
                EmitterGaveUp,
                QueueOverflowed,
            ],
        ),
        (
            "other verdicts",
            &[
                MissedExpired,
                DelayedExpired,
                ExpiredSincePosition,
                TicketEnded,
                ExceptInDoubt,
                BusyRoomEvicted,
                UnkeptInGap,
                UnkeptDropped,
            ],
        ),
        ("surplus message", &[TwiceAfterClockJump, EarlyByInexactClocks]),
        ("out of order", &[LateFromBeforeJoin, LateToTwoRooms, LateAfterGiveUp, LateAfterCrash]),
    ]
};
