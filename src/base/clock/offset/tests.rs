use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SECOND_US: u64 = 1_000_000;
const HEARTBEAT_US: u64 = SECOND_US / 2;
/// When slewing begins, and when the simulation ends.
const ONSET_US: u64 = 20 * SECOND_US;
const END_US: u64 = 90 * SECOND_US;
/// The maximum one-way latency.
const TRIP_US: u64 = 800;

/// Two servers on one link, whose clocks are slewed.
struct Pair {
    /// The rate error of each clock, in parts per million.
    ppm: [u64; 2],
    sides: [ClockOffset; 2],
    rng: StdRng,
}

impl Pair {
    fn new(ppm: [u64; 2], seed: u64) -> Self {
        Self { ppm, sides: Default::default(), rng: StdRng::seed_from_u64(seed) }
    }

    fn clock(&self, side: usize, at_us: u64) -> u64 {
        let fast_us = at_us.saturating_sub(ONSET_US) * self.ppm[side] / 1_000_000;
        [10, 500][side] * SECOND_US + at_us + fast_us
    }

    /// Delivers a heartbeat to `side`. Returns its arrival time.
    fn heartbeat(&mut self, side: usize, sent_us: u64) -> u64 {
        let theirs_us = self.sides[1 - side].reported_us();
        let arrived_us = sent_us + self.rng.random_range(200..TRIP_US);
        let (now_us, sent_us) = (self.clock(side, arrived_us), self.clock(1 - side, sent_us));
        assert_eq!(self.sides[side].note(now_us, sent_us, theirs_us), None, "this is no jump");
        arrived_us
    }

    /// Side 1 replies to each heartbeat from side 0. `between` is called at a random moment between two exchanges.
    fn simulate(mut self, mut between: impl FnMut(&mut Self, u64)) {
        for at_us in (0..END_US).step_by(HEARTBEAT_US as usize) {
            let arrived_us = self.heartbeat(1, at_us);
            let replied_us = self.heartbeat(0, arrived_us);
            let moment_us = self.rng.random_range(replied_us..at_us + HEARTBEAT_US);
            between(&mut self, moment_us);
        }
    }
}

/// How much earlier than `joined_us` a join takes effect on the other server.
fn early_us(pair: &mut Pair, side: usize, joined_us: u64) -> i64 {
    let arrived_us = joined_us + pair.rng.random_range(0..5_000) + pair.rng.random_range(200..TRIP_US);
    let (since_us, now_us) = (pair.clock(1 - side, joined_us), pair.clock(side, arrived_us));
    let difference_us = pair.sides[side].theirs_us().unwrap();
    let since_us = at_most_now(since_us, difference_us, now_us, TRIP_US);
    pair.clock(side, joined_us).cast_signed() - to_own_clock(since_us, difference_us).cast_signed()
}

#[test]
fn a_join_takes_effect_slightly_early_and_never_late_at_any_slew_rate() {
    // No slewing, a typical NTP rate, the ntpd maximum on both servers, and the chrony maximum.
    for (ppm, most_us) in [(0, 8_000), (200, 8_000), (1_000, 10_000), (100_000, 170_000)] {
        for (slewed, seed) in [([ppm, 0], 1), ([0, ppm], 2)] {
            Pair::new(slewed, seed).simulate(|pair, at_us| {
                for side in [0, 1].into_iter().filter(|_| at_us > SECOND_US) {
                    let early_us = early_us(pair, side, at_us);
                    assert!((0..most_us).contains(&early_us), "{slewed:?} ppm, {at_us}: {early_us} us early");
                }
            });
        }
    }
}

#[test]
fn only_delayed_messages_count_as_late() {
    for (ppm, seed) in [(0, 1), (200, 2), (1_000, 3), (100_000, 4)] {
        for slewed in [[ppm, 0], [0, ppm]] {
            Pair::new(slewed, seed).simulate(|pair, at_us| {
                // Until both servers have measured the new difference, a message can appear delayed.
                if at_us < SECOND_US || (ONSET_US..ONSET_US + SECOND_US).contains(&at_us) {
                    return;
                }
                for side in [0, 1] {
                    let arrived_us = at_us + pair.rng.random_range(200..TRIP_US);
                    let (before_us, now_us) =
                        (pair.clock(1 - side, at_us) + 1_000, pair.clock(side, arrived_us));
                    let difference = &pair.sides[side];
                    assert_eq!(difference.late_since(now_us, before_us), None, "{slewed:?} ppm, {at_us}");
                    if ppm <= 1_000 {
                        // The message is read 3 s later, because this server stalled.
                        let late_us = difference.late_since(now_us + 3 * SECOND_US, before_us).unwrap();
                        let emitted_us = pair.clock(side, at_us);
                        assert!(
                            (emitted_us..emitted_us + 15_000).contains(&late_us),
                            "{slewed:?} ppm, {at_us}"
                        );
                    }
                }
            });
        }
    }
    assert_eq!(ClockOffset::default().late_since(SECOND_US, 0), None, "nothing is measured");
}

#[test]
fn heartbeats_behind_a_large_message_do_not_make_joins_count_earlier() {
    let mut difference = ClockOffset::default();
    difference.note(5_000_300, 5_000_000, None);
    for second in 6..36 {
        difference.note(second * SECOND_US, (second - 4) * SECOND_US, None);
    }
    assert!((300..35_000).contains(&difference.reported_us().unwrap()), "{difference:?}");
}

#[test]
fn a_jump_is_reported_once_and_measured_at_once() {
    let mut difference = ClockOffset::default();
    assert_eq!((difference.reported_us(), difference.theirs_us()), (None, None));
    // The peer's clock is 5 s behind, and the one-way latency is 300 us.
    assert_eq!(difference.note(10_000_300, 5_000_000, None), None);
    assert_eq!(difference.note(10_500_300, 5_500_000, Some(300 - 5_000_000)), None);
    assert_eq!((difference.reported_us(), difference.theirs_us()), (Some(5_000_300), Some(300 - 5_000_000)));
    // The peer's clock jumps ahead by 20 s. The peer first reports the old difference, then the new one.
    assert_eq!(difference.note(11_000_300, 26_000_000, Some(300 - 5_000_000)), Some(19_999_400));
    assert_eq!(difference.note(11_500_300, 26_500_000, Some(300 - 5_000_000)), None);
    assert_eq!(difference.note(12_000_300, 27_000_000, Some(300 + 15_000_000)), None);
    assert_eq!(
        (difference.reported_us(), difference.theirs_us()),
        (Some(300 - 15_000_000), Some(15_000_300))
    );
}

/// The initial state after a link on which the peer's clock was 5 s behind.
fn next_link() -> ClockOffset {
    let mut difference = ClockOffset::default();
    difference.note(9_000_300, 4_000_000, Some(300 - 5_000_000));
    difference.for_next_link()
}

#[test]
fn a_jump_that_ended_the_link_is_reported_on_the_next() {
    // A first heartbeat that is late is not a jump, and neither is one that is less than half a second too early.
    assert_eq!(next_link().note(12_000_000, 5_000_000, None), None);
    assert_eq!(next_link().note(10_000_300, 5_400_000, None), None);
    let mut difference = next_link();
    assert_eq!(difference.note(10_000_300, 35_000_000, None), Some(30_000_000));
    assert_eq!(difference.note(10_500_300, 35_500_000, Some(25_000_300)), None);
    // The local clock has jumped.
    let mut difference = next_link();
    assert_eq!(difference.note(40_000_300, 5_000_000, None), None);
    assert_eq!(difference.note(40_500_300, 5_500_000, Some(300 - 35_000_000)), Some(30_000_000));
}

/// All heartbeats of a short link were two seconds late, in one direction or in both.
#[test]
fn a_link_that_is_faster_than_the_last_one_is_no_jump() {
    for theirs_us in [None, Some(300 - 5_000_000), Some(2_000_000 - 5_000_000)] {
        let mut slow = next_link();
        slow.note(12_000_000, 5_000_000, theirs_us);
        let mut fast = slow.for_next_link();
        assert_eq!(fast.note(13_000_300, 8_000_000, None), None);
        assert_eq!(fast.note(13_050_300, 8_050_000, Some(300 - 5_000_000)), None);
        assert_eq!(fast.late_since(13_050_300, 1_000_000), Some(6_002_300));
    }
}

#[test]
fn a_heartbeat_that_was_read_after_a_long_stall_is_no_jump() {
    let mut stalled = next_link();
    stalled.note(18_000_000, 5_000_000, None);
    let mut next = stalled.for_next_link();
    assert_eq!(next.note(19_000_300, 14_000_000, None), None);
    assert_eq!(next.late_since(19_000_300, 1_000_000), Some(6_002_300));
}

#[test]
fn a_jump_is_reported_after_a_link_that_measured_little() {
    let mut one_sided = ClockOffset::default();
    one_sided.note(9_000_300, 4_000_000, None);
    assert_eq!(one_sided.for_next_link().note(10_000_300, 35_000_000, None), Some(30_000_000));
    let mut slow = next_link();
    slow.note(10_000_300, 5_000_000, Some(2_000_000 - 5_000_000));
    assert_eq!(slow.for_next_link().note(11_000_300, 8_000_000, None), Some(2_000_000));
}

#[test]
fn messages_from_before_a_jump_that_ended_the_link_do_not_seem_old() {
    // One link ends before its first heartbeat, and one right after it.
    let mut difference = next_link().for_next_link();
    difference.note(10_000_200, 34_999_900, None);
    assert!(difference.was_outdated());
    let mut difference = difference.for_next_link();
    difference.note(10_000_300, 35_000_000, None);
    // The message is from a moment ago, right before the jump.
    assert_eq!(difference.latest_us(10_000_400, 4_999_000), None);
    assert_eq!(difference.late_since(10_000_400, 4_999_000), None);
    difference.note(16_000_300, 41_000_000, Some(25_000_300));
    assert!(!difference.was_outdated());
    assert_eq!(difference.latest_us(16_000_300, 41_000_000), Some(16_002_300));
}

#[test]
fn converted_times_are_never_negative() {
    assert_eq!(to_own_clock(0, 5_000_300), 0);
    assert_eq!(at_most_now(7, i64::MIN, 0, 0), 0);
    assert_eq!(at_most_now(7, i64::MAX, u64::MAX >> 2, 0), 7);
}

#[test]
fn a_server_notices_a_jump_of_its_own_clock_on_a_link_that_survives() {
    let (mut own, mut other, mut jumps) = (ClockOffset::default(), ClockOffset::default(), Vec::new());
    for tick in 1..10 {
        let now_us = tick * 500_000;
        let own_us = now_us + if tick > 3 { 20_000_000 } else { 0 };
        other.note(now_us + 100, own_us, own.reported_us());
        jumps.extend(own.note(own_us + 300, now_us + 200, other.reported_us()));
    }
    assert!(matches!(jumps[..], [19_900_000..=20_000_000]), "{jumps:?}");
}
