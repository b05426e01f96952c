//! All clients of the `clients` benchmark, on one thread: they send messages according to a plan and count deliveries.

mod client;
mod packets;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use self::client::CONNECT_WITH_REPLAY;
use self::client::{Client, Counted};
use self::packets::Packets;
pub(crate) use self::packets::{Http, SEPARATOR};
use crate::measure::quantile;
use crate::processes::Processes;
use crate::{DEADLINE, Outcome, print};

/// Message text size, in bytes.
const BYTES: usize = 256;
/// Rooms whose clients connect at the same time, because each upgrade waits for a timer of the server.
const ROOMS_AT_A_TIME: usize = 50;
/// The maximum delay of a tokio timer. It must not count as server latency.
const TIMER_ERROR: Duration = Duration::from_millis(2);

#[derive(Deserialize)]
pub(crate) struct Plan {
    /// The client address of each server, `host:port`.
    servers: Vec<String>,
    processes: Processes,
    /// The number of rooms, and of members per room.
    rooms: usize,
    members: usize,
    /// These are measured one after the other, each with new clients.
    layouts: Vec<Layout>,
    /// Whether clients use long-polling instead of WebSockets.
    polling: bool,
    /// Whether every request goes to a server that does not own the session.
    detour: bool,
    /// Messages in flight at full load.
    window: u64,
    /// The messages that a server emits for each packet of a client, at full load.
    burst: u64,
    /// Messages per second during the latency measurement.
    rate: f64,
    /// What CPU time and throughput refer to.
    unit: Unit,
    /// Whether to measure the CPU use of idle servers.
    idle: bool,
    /// The duration of the full load before the first measurement.
    warm_up_seconds: f64,
    /// The duration of each measurement.
    seconds: f64,
}

/// Where the clients of a room are.
#[derive(Deserialize)]
struct Layout {
    /// The beginning of the names of its rows.
    prefix: String,
    /// The number of consecutive servers that the members are on.
    spread: usize,
    /// Places a separate sender on the server at this offset from the first member's. With `None`, the members send in turn.
    sender: Option<usize>,
}

#[derive(Clone, Copy, Deserialize)]
enum Unit {
    Publish,
    Delivery,
}

/// Raises the open file limit to its maximum.
pub(crate) fn many_files() -> Outcome<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// Measures, and prints the results.
pub(crate) async fn run(plan: &Plan) -> Outcome<()> {
    many_files()?;
    for (number, layout) in plan.layouts.iter().enumerate() {
        let mut talk = Talk::connect(plan, layout, number * plan.rooms).await?;
        talk.until_all_hear().await?;
        // Later layouts run mostly the same code.
        talk.at_full_load(plan.warm_up_seconds / if number == 0 { 1.0 } else { 4.0 }).await?;
        measure(&mut talk, &layout.prefix).await?;
    }
    print("resident memory of a server (MiB)", plan.processes.server_resident_kib()? / 1024.0);
    if plan.idle {
        plan.processes.idle().await?;
        let stopwatch = plan.processes.start()?;
        sleep(Duration::from_secs_f64(plan.seconds)).await;
        let usage = stopwatch.stop()?;
        let percent = usage.cpu_us / 1e4 / usage.seconds / plan.servers.len() as f64;
        print("CPU use of an idle server (% of a core)", percent);
    }
    Ok(())
}

async fn measure(talk: &mut Talk<'_>, prefix: &str) -> Outcome<()> {
    let plan = talk.plan;
    let (unit, units, units_per_message) = match plan.unit {
        Unit::Publish => ("publish", "publishes", 1),
        Unit::Delivery => ("delivery", "deliveries", talk.recipients),
    };

    let stopwatch = plan.processes.start()?;
    let count = (talk.at_full_load(plan.seconds).await? * units_per_message) as f64;
    let usage = stopwatch.stop()?;
    let load = format!("{prefix}full load");
    print(&format!("{load}: throughput ({units}/s)"), count / usage.seconds);
    print(&format!("{load}: CPU time per {unit} (µs)"), usage.cpu_us / count);
    if plan.burst == 1 {
        let latency_us = quantile(&talk.counted.latencies(), 0.99);
        print(&format!("{load}: 99th percentile latency (ms)"), latency_us / 1e3);
    }
    print(&format!("{load}: load generator (% of a core)"), usage.own_percent);

    plan.processes.idle().await?;
    let stopwatch = plan.processes.start()?;
    let count = (talk.at_a_rate().await? * units_per_message) as f64;
    let usage = stopwatch.stop()?;
    let latencies_us = talk.counted.latencies();
    let load = format!("{prefix}{} messages/s", plan.rate);
    print(&format!("{load}: CPU time per {unit} (µs)"), usage.cpu_us / count);
    print(&format!("{load}: median latency (ms)"), quantile(&latencies_us, 0.5) / 1e3);
    print(&format!("{load}: 99th percentile latency (ms)"), quantile(&latencies_us, 0.99) / 1e3);
    Ok(())
}

/// The clients of one layout.
struct Talk<'a> {
    plan: &'a Plan,
    rooms: Vec<Room>,
    /// The deliveries of each message.
    recipients: u64,
    counted: Arc<Counted>,
    /// Selects the next sender.
    next: usize,
}

struct Room {
    name: String,
    members: Vec<Client>,
    sender: Option<Client>,
}

impl<'a> Talk<'a> {
    async fn connect(plan: &'a Plan, layout: &Layout, first_room: usize) -> Outcome<Self> {
        let counted = Arc::new(Counted::default());
        let join = async |server: usize, room: &str| {
            let address = |number: usize| &plan.servers[number % plan.servers.len()];
            let via = address(server + usize::from(plan.detour));
            Client::join(Packets::connect(address(server), via, plan.polling).await?, room, &counted).await
        };
        // A room's members are on consecutive servers, starting at the room's number.
        let fill = async |number: usize| -> Outcome<Room> {
            let name = format!("room-{number}");
            let members = (0..plan.members).map(|member| join(number + member % layout.spread, &name));
            let members = try_join_all(members).await?;
            let sender = match layout.sender {
                Some(offset) => Some(join(number + offset, &format!("sender-{number}")).await?),
                None => None,
            };
            Ok(Room { name, members, sender })
        };
        let mut rooms = Vec::new();
        for numbers in Vec::from_iter(first_room..first_room + plan.rooms).chunks(ROOMS_AT_A_TIME) {
            rooms.extend(timeout(DEADLINE, try_join_all(numbers.iter().copied().map(fill))).await??);
        }
        // The server does not echo a message to its sender.
        let recipients = (plan.members - usize::from(layout.sender.is_none())) as u64;
        Ok(Self { plan, rooms, recipients, counted, next: 0 })
    }

    /// The next sender of the next room has `count` messages emitted. Their latency is measured from `due`.
    fn speak(&mut self, count: u64, due: Instant) -> Outcome<()> {
        let number = self.counted.expect(due);
        let room = &self.rooms[self.next % self.rooms.len()];
        let member = &room.members[self.next / self.rooms.len() % room.members.len()];
        self.next += 1;
        room.sender.as_ref().unwrap_or(member).say(&room.name, number, BYTES, count)
    }

    /// Retries until a message from each sender reaches all members, as the servers may not have discovered each other yet.
    async fn until_all_hear(&mut self) -> Outcome<()> {
        let begun = Instant::now();
        let all = (self.plan.rooms * self.plan.members) as u64;
        let mut patience = Duration::from_secs(1);
        while begun.elapsed() < DEADLINE {
            self.counted.begin();
            for _ in 0..all {
                self.speak(1, Instant::now())?;
            }
            if timeout(patience, self.counted.reach(all * self.recipients)).await.is_ok() {
                return Ok(());
            }
            patience *= 2;
        }
        Err("the members of a room do not all hear each other".into())
    }

    /// Sends at maximum throughput. Returns the message count once the last message has reached all members.
    async fn at_full_load(&mut self, seconds: f64) -> Outcome<u64> {
        self.counted.begin();
        let end = Instant::now() + Duration::from_secs_f64(seconds);
        let mut sent: u64 = 0;
        while Instant::now() < end {
            self.arrived(sent.saturating_sub(self.plan.window)).await?;
            self.speak(self.plan.burst, Instant::now())?;
            sent += self.plan.burst;
        }
        self.arrived(sent).await?;
        Ok(sent)
    }

    /// Sends at a fixed rate (open loop), so that a late message counts from its scheduled time. Returns the message count.
    async fn at_a_rate(&mut self) -> Outcome<u64> {
        let every = Duration::from_secs_f64(1.0 / self.plan.rate);
        let all = (self.plan.seconds * self.plan.rate).ceil() as u64;
        let begun = Instant::now() + every;
        self.counted.begin();
        for number in 0..all {
            let due = begun + every * number as u32;
            sleep_until(due).await;
            self.speak(1, Instant::now().min(due + TIMER_ERROR))?;
        }
        self.arrived(all).await?;
        Ok(all)
    }

    async fn arrived(&self, sent: u64) -> Outcome<()> {
        let due = sent * self.recipients;
        let waited = timeout(DEADLINE, self.counted.reach(due)).await;
        waited.map_err(|_| format!("only {} of {due} deliveries arrived", self.counted.count()).into())
    }
}
