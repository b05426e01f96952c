//! Estimates the clock offset between two servers and converts timestamps between their clocks (pure).
//!
//! Servers share no clock, and their wall clocks may be wrong, so each heartbeat carries its send time. The receiver computes the
//! *difference* `receiver's clock - sender's clock` and keeps the minimum. That minimum is the clock offset plus the latency of the fastest
//! heartbeat. Heartbeats that were queued behind a large message do not affect it.
//!
//! The receiver reports this difference to the sender, which uses it to convert the receiver's timestamps to its own clock. Because the
//! difference includes a one-way latency, a converted timestamp is never later than the true time.
//!
//! The offset drifts while NTP slews a clock: by up to 0.05 % of the elapsed time with ntpd, and by up to 10 % with chrony. The minimum
//! therefore grows with its age, at the rate that ntpd can cause on both servers together. If the clocks drift faster, a difference becomes
//! too small. Both servers detect this from the sum of their differences: the sum is the latency of two heartbeats, so it is negative only
//! if a difference is stale.

/// The minimum difference grows by one microsecond per this many microseconds, which is 0.1 %.
const AGE_US: u64 = 1_000;
/// How far two clocks may drift apart before both servers have measured the difference again: 0.1 % of two seconds.
const DRIFT_US: i64 = 2_000;
/// How far the reported difference may fall below the bound that the peer's measurement implies. If it falls below by more than
/// [`DRIFT_US`], the peer restarts its measurement.
const REPORTED_DRIFT_US: i64 = 3_000;
/// A difference that changes by this much between two heartbeats indicates a clock jump. NTP slewing is slower.
const JUMP_US: i64 = 500_000;
/// The maximum heartbeat latency. A longer delay would close the link.
/// An emitter's clock that stops for less than this looks like a slow network, so its next messages seem older by that time.
const MAX_LATENCY_US: i64 = 5_000_000;
/// Further jumps are not reported for this long after one, because several heartbeats reveal the same jump.
const SAME_JUMP_US: u64 = 5_000_000;
/// No message counts as late for this long after a difference was found stale. If the clocks are still drifting, a difference goes stale
/// again within this period.
const DRIFTED_US: u64 = 5_000_000;
/// A message is late if it arrives more than this long after it was emitted.
const LATE_US: u64 = 20_000;
/// The least age that [`at_most_now`] gives a join, beyond its trip: just above the shortest interval between interest updates. A join that has
/// waited longer, as in a large cluster, keeps its own timestamp.
const REPORT_DELAY_US: u64 = 6_000;

/// The measured difference between the local clock and a peer's clock.
#[derive(Debug, Default, Clone)]
pub(crate) struct ClockOffset {
    /// The minimum of `local clock - peer's clock`.
    smallest: Option<i64>,
    /// When `smallest` was updated.
    updated_us: u64,
    /// The minimum of `peer's clock - local clock`, as measured and reported by the peer.
    theirs: Option<i64>,
    /// Bounds on the local difference from an earlier link. `None` once they have revealed a jump.
    before: Option<Bounds>,
    /// The same for the peer's difference. `None` once the peer has reported a new one.
    theirs_before: Option<Bounds>,
    /// When a jump was last reported.
    jumped_us: Option<u64>,
    /// When a difference was last found stale.
    drifted_us: Option<u64>,
}

/// Bounds on the true clock offset, derived from heartbeats in both directions. They are wide if all heartbeats were delayed.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    least: i64,
    most: i64,
}

impl Bounds {
    /// The bounds after a link that measured the difference `most`, and `other` in the opposite direction. If they are wide, the bounds
    /// from `before` the link narrow them.
    fn next(before: Option<Self>, most: Option<i64>, other: Option<i64>) -> Option<Self> {
        let Some(most) = most else { return before };
        // A stalled server may have read its only heartbeat long after the link was closed.
        if other.is_none() && before.is_some_and(|before| most.saturating_sub(before.most) > MAX_LATENCY_US) {
            return before;
        }
        let least = other.map_or(most.saturating_sub(MAX_LATENCY_US), i64::saturating_neg);
        let narrows =
            |before: &Self| most.saturating_sub(least) > JUMP_US && (least..=most).contains(&before.least);
        Some(before.filter(narrows).unwrap_or(Self { least, most }))
    }

    /// How far a new difference lies below the measured one. 0 unless it is far enough below the bounds to indicate a clock jump: a heartbeat
    /// that is merely faster than earlier ones is not a jump.
    fn jump_us(self, difference: i64) -> i64 {
        let has_jumped = difference.saturating_sub(self.least) <= -JUMP_US;
        if has_jumped { self.most.saturating_sub(difference) } else { 0 }
    }
}

/// The four ways in which a heartbeat can reveal that a clock has jumped ahead, each with the size that it shows. In the examples, the clocks
/// were equal, and one jumps by 20 s.
struct Jumps {
    /// The two differences contradict each other. Example: the peer's clock jumps. The local difference falls to -20 s, and the peer still
    /// reports 0. Their sum is a latency, and cannot be negative.
    on_this_link_us: i64,
    /// The local difference was measured again, and has risen. Example: the local clock jumps. The peer's difference falls, but its report
    /// hides all but [`REPORTED_DRIFT_US`] of that. The sum is just negative enough to restart the measurement, which gives 20 s instead of 0.
    own_on_this_link_us: i64,
    /// The first difference of a link is below that of the earlier link. Example: the peer's clock jumps, and its timers close the link. The
    /// next link measures -20 s.
    peer_between_links_us: i64,
    /// The same for the peer's first report. Example: the local clock jumps, and the link closes. The next link measures 20 s here, as it would
    /// for a delayed heartbeat. Only the peer's -20 s prove the jump.
    own_between_links_us: i64,
}

impl Jumps {
    fn largest_us(&self) -> i64 {
        let on_this_link_us = self.on_this_link_us.max(self.own_on_this_link_us);
        on_this_link_us.max(self.peer_between_links_us).max(self.own_between_links_us)
    }
}

impl ClockOffset {
    /// The initial state for the next link, which must measure the difference again. It retains enough to detect a jump that closed this
    /// link or an earlier one.
    pub(crate) fn for_next_link(&self) -> Self {
        Self {
            before: Bounds::next(self.before, self.reported_us(), self.theirs),
            theirs_before: Bounds::next(self.theirs_before, self.theirs, self.reported_us()),
            drifted_us: self.drifted_us,
            ..Self::default()
        }
    }

    /// Updates the estimate from a heartbeat: its send time on the peer's clock, and the difference that the peer has measured. Returns the
    /// size of a clock jump, once per jump.
    pub(crate) fn note(&mut self, now_us: u64, sent_us: u64, theirs_us: Option<i64>) -> Option<u64> {
        let difference = now_us.cast_signed().wrapping_sub(sent_us.cast_signed());
        let smallest = self.smallest_us(now_us).map_or(difference, |before| before.min(difference));
        let sum_us = theirs_us.map_or(0, |theirs| theirs.saturating_add(smallest));
        // One of the two differences is stale. The peer resets its own as well.
        let is_stale = sum_us < -DRIFT_US;
        let measured = if is_stale { difference } else { smallest };
        let is_first = self.smallest.replace(measured).is_none();
        let jumps = Jumps {
            on_this_link_us: sum_us.saturating_neg(),
            own_on_this_link_us: measured.saturating_sub(smallest),
            peer_between_links_us: if is_first { self.peer_jump_between_links_us(difference) } else { 0 },
            own_between_links_us: theirs_us.map_or(0, |theirs| self.own_jump_between_links_us(theirs)),
        };
        // After a jump that closed the previous link, the new difference does not apply to older messages: they would appear too old.
        if is_stale || jumps.peer_between_links_us >= JUMP_US {
            self.drifted_us = Some(now_us);
        }
        (self.updated_us, self.theirs) = (now_us, theirs_us);
        let is_same = |jumped_us| now_us.saturating_sub(jumped_us) < SAME_JUMP_US;
        if jumps.largest_us() < JUMP_US || self.jumped_us.is_some_and(is_same) {
            return None;
        }
        self.jumped_us = Some(now_us);
        Some(jumps.largest_us().unsigned_abs())
    }

    /// Compares a link's first difference with the earlier link.
    fn peer_jump_between_links_us(&mut self, difference: i64) -> i64 {
        let jump_us = self.before.map_or(0, |before| before.jump_us(difference));
        self.before.take_if(|_| jump_us > 0);
        jump_us
    }

    /// Compares the first difference that the peer reports on a link with the earlier link.
    fn own_jump_between_links_us(&mut self, theirs: i64) -> i64 {
        self.theirs_before.take().map_or(0, |before| before.jump_us(theirs))
    }

    /// Whether the last heartbeat revealed a stale difference.
    pub(crate) fn was_outdated(&self) -> bool {
        self.drifted_us == Some(self.updated_us)
    }

    /// Checks whether messages that arrive now and were emitted before `before_us` on the peer's clock are late. If so, returns an upper
    /// bound for that time on the local clock. Clients that connected since then may have received the messages from another server.
    pub(crate) fn late_since(&self, now_us: u64, before_us: u64) -> Option<u64> {
        self.latest_us(now_us, before_us).filter(|before_us| before_us.saturating_add(LATE_US) <= now_us)
    }

    /// Converts a peer's timestamp to an upper bound on the local clock, so any later local event certainly came after it. The one-way
    /// latency cannot be measured, so the bound exceeds the true time by the latency of the fastest heartbeat, plus [`DRIFT_US`]. `None` if
    /// the clock offset is unknown or stale.
    pub(crate) fn latest_us(&self, now_us: u64, peer_us: u64) -> Option<u64> {
        Some(peer_us.saturating_add_signed(self.exact_us(now_us)?.saturating_add(DRIFT_US)))
    }

    /// How long before the start of the local clock a peer's timestamp lies, where [`latest_us`](Self::latest_us) can only say 0.
    pub(crate) fn before_start_us(&self, now_us: u64, peer_us: u64) -> u64 {
        let local_us = self
            .exact_us(now_us)
            .map_or(0, |us| us.saturating_add(DRIFT_US).saturating_add_unsigned(peer_us));
        local_us.min(0).unsigned_abs()
    }

    /// The minimum difference, unless it is stale.
    fn exact_us(&self, now_us: u64) -> Option<i64> {
        let has_drifted = |drifted_us| now_us.saturating_sub(drifted_us) < DRIFTED_US;
        self.smallest_us(now_us).filter(|_| !self.drifted_us.is_some_and(has_drifted))
    }

    /// The difference to report to the peer, in microseconds. `None` before the first heartbeat.
    pub(crate) fn reported_us(&self) -> Option<i64> {
        let least = self.theirs.map(|theirs| theirs.saturating_neg().saturating_sub(REPORTED_DRIFT_US));
        self.smallest.map(|smallest| smallest.max(least.unwrap_or(i64::MIN)))
    }

    /// The difference for [`to_own_clock`]: the value that the peer has reported, or a larger one if the local measurement shows that value
    /// to be stale. `None` until the peer has reported one.
    pub(crate) fn theirs_us(&self) -> Option<i64> {
        let least = self.smallest?.saturating_neg();
        self.theirs.map(|theirs| theirs.max(least))
    }

    /// The minimum difference, including its growth since the last heartbeat.
    fn smallest_us(&self, now_us: u64) -> Option<i64> {
        let grown_us = now_us.saturating_sub(self.updated_us).div_ceil(AGE_US).cast_signed();
        self.smallest.map(|smallest| smallest.saturating_add(grown_us))
    }
}

/// Converts a peer's timestamp to the local clock. `difference_us` is the difference that the *peer* has measured. The result is earlier
/// than the true time by the latency of the fastest heartbeat, plus [`DRIFT_US`].
pub(crate) fn to_own_clock(peer_us: u64, difference_us: i64) -> u64 {
    let own = peer_us.cast_signed().saturating_sub(difference_us).saturating_sub(DRIFT_US);
    own.max(0).cast_unsigned()
}

/// Clamps a peer's timestamp that has just arrived, `trip_us` after it was sent. Converted to the local clock, the result is no later than
/// the true time, even if a clock was slewed or has jumped since the last heartbeat.
pub(crate) fn at_most_now(peer_us: u64, difference_us: i64, now_us: u64, trip_us: u64) -> u64 {
    let latest = now_us.saturating_sub(trip_us).saturating_sub(REPORT_DELAY_US).cast_signed();
    let latest = latest.saturating_add(difference_us).saturating_add(DRIFT_US);
    peer_us.min(latest.max(0).cast_unsigned())
}

#[cfg(test)]
mod tests;
