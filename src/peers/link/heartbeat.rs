//! The heartbeat schedule of a link. Intervals are capped relative to the silence limit, so that the peer does not end a healthy link.

use std::time::Duration;

use tokio::time::Instant;

use crate::base::clock::Clock;
use crate::peers::config::LinkConfig;
use crate::peers::peer::IDLE_HEARTBEAT_MS;

/// The interval after a link's first heartbeat. It grows with the link's age up to [`LinkConfig::heartbeat`], so that both servers learn
/// their clock offset quickly.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum interval while messages arrive. With later acknowledgements, the peer's failure detector would suspect this server.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// After this time a link is no longer new.
const WARM_UP: Duration = Duration::from_secs(1);
/// Two heartbeats follow a server event after these times: one acknowledges it, and the next reports the joins of its handlers. Then the
/// sender's next event need not follow all its broadcasts since this one.
const EVENT_REPORT_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(150)];

pub(super) struct HeartbeatSchedule {
    interval: Duration,
    idle_interval: Duration,
    begun: Instant,
    last: Instant,
    /// When the last server event arrived. Each one postpones the reports, so a stream of events costs no heartbeat.
    event_at: Option<Instant>,
}

impl HeartbeatSchedule {
    /// The schedule of a link that begins now.
    pub(super) fn new(config: &LinkConfig, now: Instant) -> Self {
        let longest = config.silence_limit / 2;
        let interval = config.heartbeat.min(MAX_INTERVAL).min(longest).max(Duration::from_millis(1));
        let idle_interval = Duration::from_millis(IDLE_HEARTBEAT_MS).min(longest).max(interval);
        Self { interval, idle_interval, begun: now, last: now, event_at: None }
    }

    /// Whether to respond to the peer's heartbeat now. The response shares a packet with the QUIC acknowledgement.
    pub(super) fn may_respond(&self, now: Instant) -> bool {
        now >= self.last + self.interval / 2
    }

    /// When the next heartbeat is due.
    pub(super) fn next(&self, is_idle: bool, clock: &Clock) -> Instant {
        let age = self.last - self.begun;
        if age < WARM_UP {
            return self.last + FIRST_INTERVAL.max(age).min(self.interval);
        }
        let interval = if is_idle { self.idle_interval } else { self.interval };
        let regular = clock.next_tick(interval, self.last + self.interval / 2);
        let reports = self.event_at.into_iter().flat_map(|at| EVENT_REPORT_DELAYS.map(|delay| at + delay));
        reports.filter(|report| *report > self.last).fold(regular, Instant::min)
    }

    pub(super) fn got_event(&mut self, now: Instant) {
        self.event_at = Some(now);
    }

    pub(super) fn sent(&mut self, now: Instant) {
        self.last = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_link_has_fewer_heartbeats_when_it_is_older_and_when_it_is_idle() {
        let start = Instant::now();
        // Started 100 ms after the beginning of a minute.
        let clock = Clock::new(60_100_000);
        let mut schedule = HeartbeatSchedule::new(&LinkConfig::default(), start);
        let mut times = |count: usize, is_idle| -> Vec<u128> {
            let mut next = || {
                schedule.sent(schedule.next(is_idle, &clock));
                (schedule.last - start).as_millis()
            };
            (0..count).map(|_| next()).collect()
        };
        assert_eq!(times(6, true), [50, 100, 200, 400, 800, 1_300]);
        assert_eq!(times(3, true), [1_900, 3_900, 5_900]);
        assert_eq!(times(3, false), [6_400, 6_900, 7_400]);
        let ms = Duration::from_millis;
        schedule.sent(start + ms(7_700));
        let next = [false, true].map(|is_idle| (schedule.next(is_idle, &clock) - start).as_millis());
        assert_eq!(next, [8_400, 9_900]);
        assert!(!schedule.may_respond(start + ms(7_900)) && schedule.may_respond(start + ms(8_000)));
    }

    /// Otherwise the peer would suspect this server, or end the link.
    #[tokio::test(start_paused = true)]
    async fn no_setting_makes_a_server_silent_for_long() {
        let clock = Clock::new(1);
        for heartbeat in [Duration::from_secs(3), Duration::MAX] {
            let mut schedule =
                HeartbeatSchedule::new(&LinkConfig { heartbeat, ..LinkConfig::default() }, Instant::now());
            for _ in 0..20 {
                let next = schedule.next(false, &clock);
                assert!(next - schedule.last <= Duration::from_millis(1_500));
                schedule.sent(next);
            }
        }
    }
}
