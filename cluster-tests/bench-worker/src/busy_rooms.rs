//! All clients of the `busy_rooms` benchmark, on one thread: members emit, and every delivery is checked.

mod crowd;
mod ladder;
mod ledger;
mod packets;
mod step;

use serde::Deserialize;
use tokio::time::Instant;

use self::crowd::Crowd;
use self::ladder::{Length, Rung};
use self::ledger::AUTHORS;
use self::step::{Pace, Report};
use crate::balancer::Balancer;
use crate::processes::Processes;
use crate::{DEADLINE, Outcome, print};

/// The duration of a step that only narrows the search.
const PROBE_SECONDS: f64 = 0.75;
const WARM_UP_STEP_SECONDS: f64 = 0.25;
/// The rate of the warm-up, relative to a fixed rate.
const WARM_UP_SHARE: f64 = 0.7;
/// At saturation, the messages in flight are this much work for the servers. So slow and fast systems have the same latency.
const WINDOW_SECONDS: f64 = 0.5;
/// In messages: enough to keep all servers busy.
const MIN_WINDOW: u64 = 12;
/// The warm-up goes on while a step enlarges the window by this factor.
const WINDOW_GROWTH: f64 = 1.2;

#[derive(Deserialize)]
pub(crate) struct Plan {
    balancer: Balancer,
    processes: Processes,
    /// The number of busy rooms, and of members per room.
    rooms: usize,
    members: usize,
    variant: Variant,
    /// Whether the handlers keep the order of a client's events.
    is_ordered: bool,
    /// Messages per second to all busy rooms together, for a single step instead of all others.
    rate: Option<f64>,
    /// The rate of the step at half load. The default is half of these servers' rate at saturation.
    half_rate: Option<f64>,
    /// Whether to search for the highest rate within the latency limit.
    search: bool,
    warm_up_seconds: f64,
    /// How long a rate has to be sustained.
    seconds: f64,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
enum Variant {
    /// Text for all members, without compression.
    Plain,
    /// The author does not get its own message, as with `socket.to`.
    ToOthers,
    Binary,
    /// All clients ask for replay, and each message must have an offset.
    Replay,
    /// The plain load. The benchmark drops packets between the servers.
    PacketLoss,
    /// The plain load without the quiet room, whose CPU time would distort that of a few broadcasts.
    LowRate,
    /// Further clients keep joining and leaving the first room.
    Churn,
    /// One further member of the first room does not read.
    Stalled,
    /// All clients negotiate permessage-deflate.
    Deflate,
}

/// Measures, and prints the results.
pub(crate) fn run(plan: &Plan) -> Outcome<()> {
    let mut crowd = Crowd::new(plan)?;
    until_all_hear(&mut crowd)?;

    let mut steps = Steps { crowd, lost: 0 };
    if let Some(rate) = plan.rate {
        steps.warm_up_at(rate * WARM_UP_SHARE)?;
        print("fixed rate (messages/s)", rate);
        steps.measure("", Pace::Fixed(rate))?;
    } else {
        let window = steps.warm_up_to_saturation()?;
        let saturation = steps.measure("saturation: ", Pace::Window(window))?.rate;
        print("saturation: rate (messages/s)", saturation);
        let half_rate = plan.half_rate.unwrap_or(saturation / 2.0);
        print("half load: rate (messages/s)", half_rate);
        steps.measure("half load: ", Pace::Fixed(half_rate))?;
        if plan.search {
            steps.search(Rung::near(saturation))?;
        }
    }
    print("lost deliveries, in all steps", steps.lost as f64);
    Ok(())
}

/// Runs steps, and sums their lost deliveries.
struct Steps<'a> {
    crowd: Crowd<'a>,
    lost: u64,
}

impl Steps<'_> {
    fn warm_up_at(&mut self, rate: f64) -> Outcome<()> {
        let begun = Instant::now();
        while begun.elapsed().as_secs_f64() < self.crowd.plan.warm_up_seconds {
            self.run(Pace::Trial(rate), WARM_UP_STEP_SECONDS)?;
        }
        Ok(())
    }

    /// Returns the window that saturates the servers. Batches grow with the window and raise the rate, so it takes several steps.
    fn warm_up_to_saturation(&mut self) -> Outcome<u64> {
        let begun = Instant::now();
        let mut window = MIN_WINDOW;
        // A single step without growth may have been disturbed.
        let mut steady_steps = 0;
        while steady_steps < 2 || begun.elapsed().as_secs_f64() < self.crowd.plan.warm_up_seconds {
            let next = self.run(Pace::Window(window), WARM_UP_STEP_SECONDS)?.rate * WINDOW_SECONDS;
            steady_steps = if next < window as f64 * WINDOW_GROWTH { steady_steps + 1 } else { 0 };
            window = window.max(next as u64);
        }
        Ok(window)
    }

    /// Runs a full step, and prints its rows.
    fn measure(&mut self, prefix: &str, pace: Pace) -> Outcome<Report> {
        let plan = self.crowd.plan;
        let bytes_before = plan.processes.link_bytes()?;
        let report = self.run(pace, plan.seconds)?;
        report.print(prefix);
        plan.processes.print_traffic(prefix, bytes_before, report.messages)?;
        Ok(report)
    }

    /// Prints the highest rate within the latency limit, or 0 if there is none.
    fn search(&mut self, guess: Rung) -> Outcome<()> {
        let highest = ladder::highest(guess, &mut |rung: Rung, length| {
            let seconds = match length {
                Length::Probe => PROBE_SECONDS.min(self.crowd.plan.seconds),
                Length::Full => self.crowd.plan.seconds,
            };
            let report = self.run(Pace::Trial(rung.rate()), seconds)?;
            eprintln!("  {} messages/s for {seconds} s: {report}", rung.rate());
            Ok(report.has_passed.then_some(report))
        })?;
        print("highest rate (messages/s)", highest.as_ref().map_or(0.0, |(rung, _)| rung.rate()));
        if let Some((_, report)) = highest {
            report.print("highest rate: ");
        }
        Ok(())
    }

    fn run(&mut self, pace: Pace, seconds: f64) -> Outcome<Report> {
        let report = step::run(&mut self.crowd, pace, seconds)?;
        self.lost += report.lost;
        Ok(report)
    }
}

/// Retries until a message from each author reaches all members of its room, as the servers may not have discovered each other yet.
fn until_all_hear(crowd: &mut Crowd<'_>) -> Outcome<()> {
    const SECONDS: f64 = 0.125;
    let rate = (crowd.plan.rooms * AUTHORS) as f64 / SECONDS;
    let begun = Instant::now();
    while step::run(crowd, Pace::Fixed(rate), SECONDS)?.lost > 0 {
        if begun.elapsed() > DEADLINE {
            return Err("the members of a room do not all hear each other".into());
        }
    }
    Ok(())
}
