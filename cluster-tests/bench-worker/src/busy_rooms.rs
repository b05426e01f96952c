//! All clients of the `busy_rooms` benchmark, on one thread: members emit at a fixed rate, and every delivery is checked.
//!
//! The clients have to read more than ten million deliveries a second. So they have no tasks, and parse frames in the read buffer.

mod client;
mod crowd;
mod frames;
mod ladder;
mod ledger;
mod packets;
mod step;
mod websocket;

use std::net::SocketAddr;

use serde::Deserialize;
use tokio::time::Instant;

use self::crowd::Crowd;
use self::ladder::{Length, Rung};
use self::step::{OnFailure, Report};
use crate::processes::Processes;
use crate::{DEADLINE, Outcome, print};

/// The duration of a step that only narrows the search.
const PROBE_SECONDS: f64 = 0.75;
const WARM_UP_STEP_SECONDS: f64 = 0.25;
/// The rate of the warm-up, relative to the expected result.
const WARM_UP_SHARE: f64 = 0.7;
/// Without an earlier result, the search begins at this many deliveries per second.
const FIRST_DELIVERY_RATE: f64 = 10_000.0;

#[derive(Deserialize)]
pub(crate) struct Plan {
    /// The client address of each server.
    servers: Vec<SocketAddr>,
    processes: Processes,
    /// The number of busy rooms, and of members per room.
    rooms: usize,
    members: usize,
    variant: Variant,
    /// Messages per second to all busy rooms together, for a single step instead of a search.
    rate: Option<f64>,
    /// The result of the previous round, where the search begins.
    earlier_rate: Option<f64>,
    warm_up_seconds: f64,
    /// How long a rate has to be sustained.
    seconds: f64,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
enum Variant {
    /// Text for all members, over direct WebSockets without compression.
    Plain,
    /// The author does not get its own message, as with `socket.to`.
    ToOthers,
    Binary,
    /// All clients ask for replay, and each message must have an offset.
    Replay,
    /// Each WebSocket goes to a server that does not own its session.
    Forwarded,
    /// Further clients keep joining and leaving the first room.
    Churn,
    /// One further member of the first room does not read.
    Stalled,
    /// All clients negotiate permessage-deflate.
    Deflate,
}

/// Measures, and prints the results.
pub(crate) fn run(plan: &Plan) -> Outcome<()> {
    crate::clients::many_files()?;
    let mut crowd = Crowd::new(plan)?;
    until_all_hear(&mut crowd)?;

    let mut lost = 0;
    let expected = plan.rate.or(plan.earlier_rate).unwrap_or(FIRST_DELIVERY_RATE / plan.members as f64);
    let begun = Instant::now();
    while begun.elapsed().as_secs_f64() < plan.warm_up_seconds {
        lost += step::run(&mut crowd, expected * WARM_UP_SHARE, WARM_UP_STEP_SECONDS, OnFailure::Abort)?.lost;
    }

    let mut measure = |rate: f64, seconds: f64, on_failure: OnFailure| -> Outcome<Report> {
        let report = step::run(&mut crowd, rate, seconds, on_failure)?;
        eprintln!("  {rate} messages/s for {seconds} s: {report}");
        lost += report.lost;
        Ok(report)
    };
    if let Some(rate) = plan.rate {
        let report = measure(rate, plan.seconds, OnFailure::Continue)?;
        print("fixed rate (messages/s)", rate);
        report.print();
    } else {
        let mut attempt = |rung: Rung, length: Length| {
            let seconds = match length {
                Length::Probe => PROBE_SECONDS.min(plan.seconds),
                Length::Full => plan.seconds,
            };
            Ok(Some(measure(rung.rate(), seconds, OnFailure::Abort)?).filter(|report| report.has_passed))
        };
        let guess = match plan.earlier_rate {
            Some(rate) => Rung::near(rate).above(),
            None => ladder::estimate(Rung::near(expected), &mut attempt)?,
        };
        let (rung, report) = ladder::highest(guess, &mut attempt)?;
        print("highest rate (messages/s)", rung.rate());
        report.print();
    }
    print("lost deliveries, in all steps", lost as f64);
    Ok(())
}

/// Retries until a message from each server reaches all members of each room, as the servers may not have discovered each other yet.
fn until_all_hear(crowd: &mut Crowd<'_>) -> Outcome<()> {
    const SECONDS: f64 = 0.125;
    let rate = (crowd.plan.rooms * crowd.plan.servers.len()) as f64 / SECONDS;
    let begun = Instant::now();
    while step::run(crowd, rate, SECONDS, OnFailure::Continue)?.lost > 0 {
        if begun.elapsed() > DEADLINE {
            return Err("the members of a room do not all hear each other".into());
        }
    }
    Ok(())
}
