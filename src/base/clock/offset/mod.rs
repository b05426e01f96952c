//! Converts times between the clocks of two servers (pure).
//!
//! Servers have no common clock, and their wall clocks may be wrong. So each heartbeat carries the time of its sender. The receiver
//! calculates `receiver's clock - sender's clock`, and keeps the smallest result. This is the offset between the clocks plus the time of
//! the fastest heartbeat. Heartbeats that waited behind a large message do not change it.
//!
//! The receiver tells the sender this difference. With it, the sender converts times of the receiver to its own clock. The difference
//! contains the time of a heartbeat, so the result is never later than the true time.
//!
//! The offset changes while NTP corrects a clock: by up to 0.05 % of the time with ntpd, and by up to 10 % with chrony. So the smallest
//! difference grows with its age, by as much as ntpd can cause on both servers. If the clocks drift faster, a difference becomes too small.
//! Both servers notice this from the sum of their differences. The sum is the time of two heartbeats, so it is negative only if a
//! difference is out of date.

/// The smallest difference grows by one microsecond in this many, which is 0.1 %.
const AGE_US: u64 = 1_000;
/// How much two clocks may drift apart before both servers have measured the difference again. This is 0.1 % of two seconds.
const DRIFT_US: i64 = 2_000;
/// How much smaller the told difference may be than the measurement of the peer allows. If it is too small by more than [`DRIFT_US`], the
/// peer measures anew. Servers of older versions end the link at twice [`DRIFT_US`].
const TOLD_DRIFT_US: i64 = 3_000;
/// If a difference changes by this much between two heartbeats, a clock has jumped. Corrections by NTP are slower.
const JUMP_US: i64 = 500_000;
/// A heartbeat is not delayed for longer, because the link would end.
const LONGEST_TRIP_US: i64 = 5_000_000;
/// For this time after a jump no other one is reported, because several heartbeats show the same jump.
const SAME_JUMP_US: u64 = 5_000_000;
/// For this time after a difference was out of date, no message counts as late. If the clocks still drift, a difference is out of date
/// again before the time is over.
const DRIFTED_US: u64 = 5_000_000;
/// A message is late if it arrives more than this time after it was emitted.
const LATE_US: u64 = 20_000;
/// The longest time between a join and the frame that reports it. Updates are sent with pauses of 5 ms.
const TOLD_AFTER_US: u64 = 6_000;

/// The difference between the clock of this server and the clock of a peer.
#[derive(Debug, Default, Clone)]
pub(crate) struct ClockOffset {
    /// The smallest `own clock - peer's clock`.
    smallest: Option<i64>,
    /// When `smallest` was updated.
    noted_us: u64,
    /// The smallest `peer's clock - own clock`, as measured and reported by the peer.
    theirs: Option<i64>,
    /// What an earlier link has measured of the own difference. None once it has shown a jump.
    before: Option<Bounds>,
    /// The same for the difference of the peer. None when the peer has reported a new one.
    theirs_before: Option<Bounds>,
    /// When a jump was last reported.
    jumped_us: Option<u64>,
    /// When a difference was last out of date.
    drifted_us: Option<u64>,
}

/// The range of the true offset between two clocks, as the heartbeats of both directions limit it. It is wide if they were all delayed.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    least: i64,
    most: i64,
}

impl Bounds {
    /// The bounds after a link that has measured the difference `most`, and `other` in the opposite direction. If they are wide, those from
    /// `before` the link narrow them.
    fn next(before: Option<Self>, most: Option<i64>, other: Option<i64>) -> Option<Self> {
        let Some(most) = most else { return before };
        let least = other.map_or(most.saturating_sub(LONGEST_TRIP_US), i64::saturating_neg);
        let narrows =
            |before: &Self| most.saturating_sub(least) > JUMP_US && (least..=most).contains(&before.least);
        Some(before.filter(narrows).unwrap_or(Self { least, most }))
    }

    /// By how much a new difference is below the measured one, as a negative number. 0 unless it is so far below the range that a clock
    /// has jumped: a heartbeat that is only faster than the earlier ones is no jump.
    fn fall_us(self, difference: i64) -> i64 {
        let has_jumped = difference.saturating_sub(self.least) <= -JUMP_US;
        if has_jumped { difference.saturating_sub(self.most) } else { 0 }
    }
}

impl ClockOffset {
    /// The difference for the next link, which has to be measured anew. It remembers enough to notice a jump that has ended this link, or
    /// an earlier one.
    pub(crate) fn for_next_link(&self) -> Self {
        Self {
            before: Bounds::next(self.before, self.told_us(), self.theirs),
            theirs_before: Bounds::next(self.theirs_before, self.theirs, self.told_us()),
            drifted_us: self.drifted_us,
            ..Self::default()
        }
    }

    /// Updates the difference with a heartbeat: its time on the clock of the peer, and the difference that the peer has measured. If a
    /// clock has jumped, returns by how much, once for each jump.
    pub(crate) fn note(&mut self, now_us: u64, sent_us: u64, theirs_us: Option<i64>) -> Option<u64> {
        let difference = now_us.cast_signed().wrapping_sub(sent_us.cast_signed());
        let smallest = self.smallest_us(now_us).map_or(difference, |before| before.min(difference));
        let sum_us = theirs_us.map_or(0, |theirs| theirs.saturating_add(smallest));
        // One of the two differences is out of date. The peer also replaces its own.
        let measured = if sum_us < -DRIFT_US { difference } else { smallest };
        let is_first = self.smallest.replace(measured).is_none();
        let fell_us = self.before.filter(|_| is_first).map_or(0, |before| before.fall_us(difference));
        self.before.take_if(|_| fell_us < 0);
        // After a jump that has ended the last link, the new difference does not fit older messages: they would seem too old.
        if sum_us < -DRIFT_US || fell_us <= -JUMP_US {
            self.drifted_us = Some(now_us);
        }
        (self.noted_us, self.theirs) = (now_us, theirs_us);
        let is_same = |jumped_us| now_us.saturating_sub(jumped_us) < SAME_JUMP_US;
        // If the own clock jumps ahead, the own difference grows, as it does with a late heartbeat. Only that of the peer falls.
        let theirs_fell_us = theirs_us.and_then(|theirs| Some(self.theirs_before.take()?.fall_us(theirs)));
        // If the link survives the jump, `told_us` of the peer hides most of that fall. Then the new measurement shows the size of the jump.
        let rose_us = measured.saturating_sub(smallest);
        let by_us = sum_us.min(fell_us).min(theirs_fell_us.unwrap_or(0)).min(rose_us.saturating_neg());
        if by_us > -JUMP_US || self.jumped_us.is_some_and(is_same) {
            return None;
        }
        self.jumped_us = Some(now_us);
        Some(by_us.unsigned_abs())
    }

    /// Whether the last heartbeat has shown that a difference was out of date.
    pub(crate) fn was_outdated(&self) -> bool {
        self.drifted_us == Some(self.noted_us)
    }

    /// Checks whether messages are late that arrive now and were emitted before a time on the clock of the peer. If they are, returns this
    /// time on the own clock, or a later time. Clients that have connected since then may have got the messages from another server.
    pub(crate) fn late_since(&self, now_us: u64, before_us: u64) -> Option<u64> {
        self.latest_us(now_us, before_us).filter(|before_us| before_us.saturating_add(LATE_US) <= now_us)
    }

    /// Converts a time of the peer to an upper bound on this server's clock, so any later local event certainly came after it. The one-way
    /// latency cannot be measured, so the bound exceeds the true time by that of the fastest heartbeat, plus [`DRIFT_US`]. `None` if the clock
    /// offset is unknown or out of date.
    pub(crate) fn latest_us(&self, now_us: u64, peer_us: u64) -> Option<u64> {
        Some(peer_us.saturating_add_signed(self.exact_us(now_us)?.saturating_add(DRIFT_US)))
    }

    /// The smallest difference, if it is not out of date.
    fn exact_us(&self, now_us: u64) -> Option<i64> {
        let has_drifted = |drifted_us| now_us.saturating_sub(drifted_us) < DRIFTED_US;
        self.smallest_us(now_us).filter(|_| !self.drifted_us.is_some_and(has_drifted))
    }

    /// The difference to report to the peer, in microseconds. None before the first heartbeat.
    pub(crate) fn told_us(&self) -> Option<i64> {
        let least = self.theirs.map(|theirs| theirs.saturating_neg().saturating_sub(TOLD_DRIFT_US));
        self.smallest.map(|smallest| smallest.max(least.unwrap_or(i64::MIN)))
    }

    /// The difference for [`to_own_clock`]. This is the difference that the peer has reported, or a larger one if the own measurement shows
    /// that the reported one is out of date. None until the peer has reported one.
    pub(crate) fn theirs_us(&self) -> Option<i64> {
        let least = self.smallest?.saturating_neg();
        self.theirs.map(|theirs| theirs.max(least))
    }

    /// The smallest difference, including its growth since the last heartbeat.
    fn smallest_us(&self, now_us: u64) -> Option<i64> {
        let grown_us = now_us.saturating_sub(self.noted_us).div_ceil(AGE_US).cast_signed();
        self.smallest.map(|smallest| smallest.saturating_add(grown_us))
    }
}

/// Converts a time on the clock of a peer to the own clock. `difference_us` is the difference that the *peer* has measured. The result is
/// earlier than the true time, by the time of the fastest heartbeat and [`DRIFT_US`].
pub(crate) fn to_own_clock(peer_us: u64, difference_us: i64) -> u64 {
    let own = peer_us.cast_signed().saturating_sub(difference_us).saturating_sub(DRIFT_US);
    own.max(0).cast_unsigned()
}

/// Limits a time on the clock of a peer that has just arrived, `trip_us` after it was sent. Converted to the own clock, the result is not
/// later than the true time, even if a clock was corrected or has jumped since the last heartbeat.
pub(crate) fn at_most_now(peer_us: u64, difference_us: i64, now_us: u64, trip_us: u64) -> u64 {
    let latest = now_us.saturating_sub(trip_us).saturating_sub(TOLD_AFTER_US).cast_signed();
    let latest = latest.saturating_add(difference_us).saturating_add(DRIFT_US);
    peer_us.min(latest.max(0).cast_unsigned())
}

#[cfg(test)]
mod tests;
