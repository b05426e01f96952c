//! Decides whether the replay of one room is complete for one client (pure).
//!
//! Messages are numbered by their *origin*: a server, or an *emitter*, which only sends. A reconnecting client presents a [`ReplayRange`]: its
//! *ticket* proves when it joined, its *position* is the time up to which it has every message, and its *cursor* has the last number that it
//! got from each origin. Its server runs a *backfill*, which copies the missing messages from all other servers' logs. Meanwhile a *gate* holds
//! back the live ones. [`judge`] says "complete" only if all of these hold:
//!
//! 1. Every live server has responded to the backfill.
//! 2. No log has dropped a message that the client needs. A log records each drop as a [`Loss`].
//! 3. No such message can have vanished without a record, as it does in a crash of both servers that held it. The [`Horizon`] has the latest
//!    times at which that was possible.
//! 4. This server is not cut off, and the position comes from a server whose losses the horizon covers: see [`Issuer`].
//!
//! A session calls `judge` before each batch of messages that it replays, so that "incomplete" reaches the client before any message that
//! follows the loss. Times are [`Stamp`]s of a logical clock, which orders events exactly where servers have communicated in between.
//! Only [`Verdict::Complete`] ends a replay without a loss. A first join that has nothing to replay is confirmed without one.
//!
//! Afterwards the client relies on this server's links, and [`judge_connected`] says when these may have lost a message. `tests.rs` has a table
//! of cases for both functions.

use serde::{Deserialize, Serialize};

use super::clock::Stamp;
use super::ledger::Horizon;
use super::offset::Offset;
use super::range::ReplayRange;
use crate::engine::stats::counters::REPLAY_VERDICTS;

/// Judges a replay. `review` has the results of the earlier calls.
pub(super) fn judge(review: Review, facts: &Facts<'_>, losses: impl Iterator<Item = KnownLoss>) -> Verdict {
    let has_all_responses = facts.backfill != Backfill::Waiting;
    // Example: a connected client waits for a crashed server's last messages, and the server that has not responded is the one with them.
    // The client gets all other origins live, so there is nothing to replay or to judge before the last response.
    if review.missing == Missing::GatedOrigins && !has_all_responses {
        return Verdict::Blocked;
    }

    let losses = losses.filter(|known| may_be_missing(known, review.missing, facts.range));
    let losses = losses.map(|known| known.loss);
    let horizon = relevant_horizon(review.missing, facts);
    match review.finding {
        Finding::NoLoss => match find_loss(facts.range, &horizon, losses) {
            Some(reason) => Verdict::Incomplete(reason),
            None if !has_all_responses => Verdict::Pending,
            None if is_position_trusted(facts) => Verdict::Complete,
            None => Verdict::Incomplete(Incomplete::Lost),
        },
        Finding::Unreported(reason) => Verdict::Incomplete(reason),
        // The client has reloaded its state at that time, so only later losses concern it.
        Finding::Reported { at, .. } => {
            // Example: an emitter without replay sends a message during a long replay. No log has it, but the client gets it live.
            // Another report would make the client reload for nothing.
            let later = losses.filter(|loss| loss.stamp > at && loss.reason != Incomplete::Unkept);
            // Example: another server has given up on one that this server still reaches, so each of its responses moves the horizon. The
            // horizon counts once, or the client would reload again and again. Afterwards `judge_connected` reports lost servers.
            let counts_horizon = has_all_responses && review.phase != Phase::Judged;
            match newest_needed(facts.range, later) {
                Some(loss) => Verdict::Incomplete(loss.reason),
                None if counts_horizon && horizon.lost_until > at => Verdict::Incomplete(Incomplete::Lost),
                None => Verdict::AlreadyReported,
            }
        }
    }
}

/// Judges a room by the horizon of connected clients: up to `missed_until`, messages may have bypassed this server for good. Example: a server
/// crashes before its last messages arrive here, and its replica crashes too. The client's next position would pass them without a word.
pub(super) fn judge_connected(room: &ConnectedRoom<'_>, missed_until: Stamp) -> Verdict {
    let has_passed = match room.delivery {
        Delivery::Undecided => return Verdict::Pending,
        Delivery::Live { position } => room.range.judged_from().max(position) >= missed_until,
        // No position covers the messages of a server that was not asked.
        Delivery::Backfill { omits_server: true, .. } => false,
        // `judge` covers this case, until the client has its verdict.
        Delivery::Backfill { review: Some(review), .. }
            if review.missing == Missing::AnyOrigin && !review.finding.is_reported() =>
        {
            return Verdict::Pending;
        }
        Delivery::Backfill { .. } => room.range.judged_from() >= missed_until,
    };
    if has_passed {
        Verdict::Complete
    } else if room.reported_at >= missed_until {
        Verdict::AlreadyReported
    } else {
        Verdict::Incomplete(Incomplete::Lost)
    }
}

/// Conditions 2 and 3: the reason why a message in `range` may be gone.
pub(super) fn find_loss(
    range: &ReplayRange,
    horizon: &Horizon,
    losses: impl Iterator<Item = Loss>,
) -> Option<Incomplete> {
    // The later of the join and the position.
    let start = range.judged_from();
    // Example: a client joins, a server's clock jumps, and the client reconnects before it has a position. Its range begins at the join,
    // which only wall clocks can order against other servers' messages. Later ones might pass as older than the join, and be skipped.
    let relies_on_clocks = range.position < range.since;
    if let Some(loss) = newest_needed(range, losses) {
        Some(loss.reason)
    } else if start < horizon.unkept_until {
        Some(Incomplete::Unkept)
    } else if start < horizon.lost_until || (relies_on_clocks && start < horizon.clock_jump) {
        Some(Incomplete::Lost)
    } else {
        None
    }
}

/// The newest loss that neither the client's position nor its cursor has passed.
fn newest_needed(range: &ReplayRange, losses: impl Iterator<Item = Loss>) -> Option<Loss> {
    let is_needed = |loss: &Loss| {
        loss.stamp > range.judged_from() && loss.offset.is_none_or(|last| !range.is_behind_cursor(last))
    };
    losses.filter(is_needed).max_by_key(|loss| loss.stamp)
}

/// False if the client has received the dropped messages in a way that its position and its cursor do not show.
fn may_be_missing(known: &KnownLoss, missing: Missing, range: &ReplayRange) -> bool {
    // Example: a stalled server gets an emitter's message a minute late, and drops it. The record has the late stamp, but the client had
    // the message from another server long before, as `floor().emitters` shows. It would reload for nothing.
    if known.emitter_arrival.is_some_and(|arrival| arrival <= range.floor().emitters) {
        return false;
    }
    match (missing, known.loss.offset) {
        (Missing::AnyOrigin, _) => true,
        // Example: a connected client waits for one server's messages, while the log evicts those of another, which it got live.
        // It would reload for nothing. A loss that names an emitter counts without a gate, because its messages can be missing on any link.
        (Missing::GatedOrigins, Some(last)) => known.is_origin_gated || last.stamp().is_none(),
        // A record that names no origin is mostly of messages that the client got live. `backfill::absorb` reports the other case.
        (Missing::GatedOrigins, None) => false,
    }
}

fn relevant_horizon(missing: Missing, facts: &Facts<'_>) -> Horizon {
    match missing {
        // Example: two servers have just crashed, and the client has no newer position yet. It was connected and got their messages live, so
        // it would reload for nothing. Connected clients have a horizon of their own: see `judge_connected`.
        Missing::GatedOrigins => Horizon::default(),
        // Example: a clock jumps at a first join. Another server takes the join for later than it was, and omits broadcasts until it has
        // responded. A report now would precede the last omission, so the session reports the jump when the backfill has ended.
        Missing::AnyOrigin if facts.has_join_at_clock_jump => {
            Horizon { clock_jump: Stamp::ZERO, ..facts.horizon }
        }
        Missing::AnyOrigin => facts.horizon,
    }
}

/// Condition 4.
fn is_position_trusted(facts: &Facts<'_>) -> bool {
    match facts.issuer {
        Issuer::None => true,
        // Example: this server's machine is cut off, and the others go on without it. A client joins here after the horizon has moved, and
        // then reconnects. All reachable servers respond, so it would hear "complete" without the other side's messages.
        Issuer::Trusted => facts.backfill != Backfill::Fenced,
        Issuer::Distrusted | Issuer::Unknown => false,
    }
}

/// The result of [`judge`] or [`judge_connected`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No verdict yet, and no message may be replayed.
    #[default]
    Blocked,
    /// No loss so far, but a server has not responded. The other servers' messages may be replayed.
    Pending,
    /// The client gets this verdict after the last message of its replay. A connected client is told nothing.
    Complete,
    /// The client gets this verdict before any further message.
    Incomplete(Incomplete),
    /// The client has got "incomplete", and nothing was lost since.
    AlreadyReported,
}

/// Why a replay may lack messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Incomplete {
    /// The client was disconnected for longer than [`MissedConfig::time`](crate::node::config::MissedConfig::time). Or its ticket has ended,
    /// as after a disconnect by the server, or does not show whether `except` has excluded it from a message.
    #[error("messages expired from the replay log, or the ticket has ended")]
    Expired,
    /// Messages of the room were evicted at the memory limit.
    #[error("messages were evicted at the memory limit")]
    Evicted,
    /// Servers that may have had the only copies have crashed or cannot be reached, or messages between servers were lost.
    #[error("servers that may have had messages were lost")]
    Lost,
    /// A server or an emitter without replay has emitted meanwhile.
    #[error("a server or emitter without replay sent messages")]
    Unkept,
    /// The client sent a malformed `roomcast` field or an invalid ticket, or could not fit all its tickets into the field.
    #[error("the client did not send a valid ticket")]
    Invalid,
    /// Not known yet, because a server is stalled or the client has disconnected. The client gets the verdict when there is one.
    #[error("a server has not responded yet")]
    Pending,
}

impl Incomplete {
    /// The name in the event `rejoined` and in the metric `roomcast_replays_total`.
    pub fn name(self) -> &'static str {
        REPLAY_VERDICTS[self as usize + 1]
    }
}

/// What the server knows at one step of a replay.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) range: &'a ReplayRange,
    pub(super) backfill: Backfill,
    pub(super) horizon: Horizon,
    pub(super) issuer: Issuer,
    /// Whether this is the client's first join of the room, and a server has heard of it around a clock jump.
    pub(super) has_join_at_clock_jump: bool,
}

/// What the server knows about a room of a connected client.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectedRoom<'a> {
    pub(super) range: &'a ReplayRange,
    pub(super) delivery: Delivery,
    /// When the client was last told of a loss.
    pub(super) reported_at: Stamp,
}

/// Where a room's messages come from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Delivery {
    /// The room waits for a backfill, and gets no position until then.
    Undecided,
    /// From this server's links. The client has this position in all its live rooms.
    Live { position: Stamp },
    /// From a backfill, which may have left out a running server. A first join has no `review`.
    Backfill { omits_server: bool, review: Option<Review> },
}

/// How far the room's backfill is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backfill {
    /// A live server has not responded.
    Waiting,
    Complete,
    /// Complete, but this server's failure domain is cut off from the others.
    Fenced,
}

/// The server that gave the client its position, or else its ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Issuer {
    /// The client has not presented a ticket: this is a first join, or a connected client that catches up.
    None,
    /// A server of this cluster, which is running or is known to have ended.
    Trusted,
    /// The cluster has given up on the silent server, or that server has marked the ticket because of a loss that it had not yet reported.
    /// Example: the client comes from the other side of a partition. Its position is after the horizon, but does not cover this side.
    Distrusted,
    /// Example: all servers were restarted. The new cluster has no horizon, so it would call its empty log complete.
    Unknown,
}

/// The record of dropped messages to one room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The stamp of the newest one.
    pub(crate) stamp: Stamp,
    /// The offset of the newest one, if all have one origin. An emitter's offset has no stamp.
    pub(crate) offset: Option<Offset>,
    pub(crate) reason: Incomplete,
}

/// A loss, and what this server knows of its origin.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownLoss {
    pub(super) loss: Loss,
    /// For an emitter: by when the messages had reached their first server.
    pub(super) emitter_arrival: Option<Stamp>,
    /// Whether the client's gate holds back the live messages of the origin.
    pub(super) is_origin_gated: bool,
}

/// What a replay remembers from one call of [`judge`] to the next.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Review {
    pub(super) missing: Missing,
    pub(super) phase: Phase,
    pub(super) finding: Finding,
}

/// Whose messages the client may have missed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Missing {
    /// It was disconnected, or its buffer was full.
    #[default]
    AnyOrigin,
    /// It is connected, and has got all messages live except those of the servers and emitters that its gate holds back.
    GatedOrigins,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Not yet judged with the responses of all servers.
    #[default]
    Open,
    Judged,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Finding {
    #[default]
    NoLoss,
    /// The client has yet to hear of it.
    Unreported(Incomplete),
    /// `reason` is that of the first report, and `at` the time of the last one.
    Reported { reason: Incomplete, at: Stamp },
}

impl Finding {
    pub(super) fn reason(self) -> Option<Incomplete> {
        match self {
            Self::NoLoss => None,
            Self::Unreported(reason) | Self::Reported { reason, .. } => Some(reason),
        }
    }

    pub(super) fn is_reported(self) -> bool {
        matches!(self, Self::Reported { .. })
    }

    /// Adds a loss that the client hears of at this stamp.
    pub(super) fn report(&mut self, reason: Incomplete, at: Stamp) {
        *self = Self::Reported { reason: self.reason().unwrap_or(reason), at };
    }
}

#[cfg(test)]
mod tests;
