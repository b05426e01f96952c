//! One step: messages at one [`Pace`]. It passes if nothing is lost, and 99 % of the deliveries in the busy rooms are in time.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use super::Variant;
use super::crowd::{Crowd, FIRST_BUSY_ROOM};
use super::ledger::QUIET_ROOM;
use crate::processes::Usage;
use crate::{DEADLINE, Outcome, print};

/// Messages per second in the quiet room.
const QUIET_RATE: f64 = 20.0;
/// Joins and leaves per second.
const CHURN_RATE: f64 = 100.0;
/// The delay of the event loop's timer, which must not count as latency. Any further delay of the generator does count.
const TIMER_ERROR_US: u64 = 1000;
/// Missing deliveries are lost once no client has received anything for this long.
const SILENCE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
pub(super) enum Pace {
    /// Messages per second, whatever the servers do (open loop).
    Fixed(f64),
    /// The same, but only while the step can still pass.
    Trial(f64),
    /// As fast as the servers deliver, with this many messages in flight (closed loop).
    Window(u64),
}

pub(super) struct Report {
    pub(super) has_passed: bool,
    pub(super) lost: u64,
    /// The messages to the busy rooms.
    pub(super) messages: usize,
    /// Delivered messages per second, until the last delivery.
    pub(super) rate: f64,
    delivered: u64,
    usage: Usage,
    /// The median and the 99th percentile.
    busy_ms: [f64; 2],
    quiet_ms: [f64; 2],
}

/// Returns once the servers have delivered their backlog, so that it does not burden the next step.
pub(super) fn run(crowd: &mut Crowd<'_>, pace: Pace, seconds: f64) -> Outcome<Report> {
    let plan = crowd.plan;
    let recipients = crowd.recipients(FIRST_BUSY_ROOM) as u64;
    let mut busy = match pace {
        Pace::Fixed(rate) | Pace::Trial(rate) => Schedule::new(rate, seconds),
        Pace::Window(_) => Schedule::default(),
    };
    let mut quiet = Schedule::new(QUIET_RATE, if plan.variant == Variant::LowRate { 0.0 } else { seconds });
    let mut churn = Schedule::new(CHURN_RATE, if plan.variant == Variant::Churn { seconds } else { 0.0 });
    let tolerated = busy.total as u64 * recipients / 100;
    let mut messages = 0;

    crowd.begin_step()?;
    let stopwatch = plan.processes.start()?;
    while match pace {
        Pace::Fixed(_) => messages < busy.total,
        Pace::Trial(_) => messages < busy.total && crowd.ledger.late <= tolerated,
        Pace::Window(_) => stopwatch.elapsed().as_secs_f64() < seconds,
    } {
        let now_us = crowd.now_us();
        while let Some(due_us) = match pace {
            Pace::Fixed(_) | Pace::Trial(_) => busy.take(now_us).map(|(_, due_us)| due_us),
            Pace::Window(window) => (crowd.ledger.missing < window * recipients).then_some(now_us),
        } {
            let room = messages % plan.rooms;
            // Consecutive messages are spread over the servers.
            crowd.emit(FIRST_BUSY_ROOM + room, messages / plan.rooms + room, due_us);
            messages += 1;
        }
        while let Some((turn, due_us)) = quiet.take(now_us) {
            crowd.emit(QUIET_ROOM, turn, due_us);
        }
        while let Some((turn, _)) = churn.take(now_us) {
            crowd.move_visitor(turn);
        }
        crowd.turn()?;
        crowd.ledger.expire(now_us);
    }
    drain(crowd)?;
    let mut usage = stopwatch.stop()?;
    if crowd.ledger.missing > 0 {
        usage.seconds -= SILENCE.as_secs_f64();
    }

    let ledger = &mut crowd.ledger;
    ledger.expire(u64::MAX);
    Ok(Report {
        has_passed: ledger.missing == 0 && ledger.late <= tolerated,
        lost: ledger.missing,
        messages,
        rate: (messages as f64 - ledger.missing as f64 / recipients as f64) / usage.seconds,
        delivered: ledger.delivered,
        usage,
        busy_ms: [0.5, 0.99].map(|share| ledger.busy.quantile_ms(share)),
        quiet_ms: [0.5, 0.99].map(|share| ledger.quiet.quantile_ms(share)),
    })
}

fn drain(crowd: &mut Crowd<'_>) -> Outcome<()> {
    let begun = Instant::now();
    let mut last_delivery = begun;
    while crowd.ledger.missing > 0 && last_delivery.elapsed() < SILENCE {
        if begun.elapsed() > DEADLINE {
            return Err("the servers do not catch up after a step: choose a lower rate".into());
        }
        let before = crowd.ledger.delivered;
        crowd.turn()?;
        if crowd.ledger.delivered > before {
            last_delivery = Instant::now();
        }
    }
    Ok(())
}

impl Report {
    pub(super) fn print(&self, prefix: &str) {
        let print = |name: &str, value| print(&format!("{prefix}{name}"), value);
        print("throughput (deliveries/s)", self.delivered as f64 / self.usage.seconds);
        print("CPU time per delivery (ns)", self.usage.cpu_us * 1e3 / self.delivered as f64);
        for (room, [median, tail]) in [("", self.busy_ms), ("quiet room: ", self.quiet_ms)] {
            if !median.is_nan() {
                print(&format!("{room}median latency (ms)"), median);
                print(&format!("{room}99th percentile latency (ms)"), tail);
            }
        }
        print("servers and broker (% of a core)", self.usage.cpu_us / 1e4 / self.usage.seconds);
        print("load generator (% of a core)", self.usage.own_percent);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.has_passed { "passed" } else { "failed" };
        let Usage { seconds, own_percent, .. } = self.usage;
        let [_, tail] = self.busy_ms;
        write!(
            f,
            "{verdict} after {seconds:.1} s, p99 {tail} ms, {} lost, generator {own_percent:.0} %",
            self.lost
        )
    }
}

/// Events at equal intervals.
#[derive(Default)]
struct Schedule {
    interval_us: f64,
    total: usize,
    taken: usize,
}

impl Schedule {
    fn new(rate: f64, seconds: f64) -> Self {
        Self { interval_us: 1e6 / rate, total: (rate * seconds).ceil() as usize, taken: 0 }
    }

    /// The index of the next event if it is due, and the time from which its latency counts.
    fn take(&mut self, now_us: u64) -> Option<(usize, u64)> {
        let index = self.taken;
        let due_us = (index as f64 * self.interval_us) as u64;
        if index == self.total || due_us > now_us {
            return None;
        }
        self.taken += 1;
        Some((index, now_us.min(due_us + TIMER_ERROR_US)))
    }
}
