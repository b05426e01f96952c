//! All clients of the `clients` benchmark, in one process: they send messages according to a plan and count deliveries.

mod client;
mod packets;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::client::{Client, Counted};
use self::packets::Packets;
use crate::measure::quantile;
use crate::{DEADLINE, Outcome, REST, print};

/// Messages in flight during the throughput measurement.
const WINDOW: u64 = 128;
/// Message text size, in bytes.
const BYTES: usize = 256;

#[derive(Deserialize)]
pub(crate) struct Plan {
    /// The client address of each server, `host:port`.
    servers: Vec<String>,
    /// The servers, and the broker if there is one.
    processes: Vec<u32>,
    /// The number of rooms, of members per room, and of servers that each room spans.
    rooms: usize,
    members: usize,
    spread: usize,
    /// Whether clients use long-polling instead of WebSockets.
    polling: bool,
    /// Whether every request goes to a server that does not own the session.
    detour: bool,
    /// Messages per second during the latency measurement.
    rate: f64,
    /// The duration of each measurement.
    seconds: f64,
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
    let counted = Arc::new(Counted::default());
    let mut clients = Vec::new();
    let join = async |room: usize| {
        // A room's members are on consecutive servers, starting at the room's index.
        let server = |number| &plan.servers[number % plan.servers.len()];
        let members = (0..plan.members).map(async |member| {
            let own = room + member % plan.spread;
            let via = own + usize::from(plan.detour);
            let packets = Packets::connect(server(own), server(via), plan.polling).await?;
            Client::join(packets, room, &counted).await
        });
        try_join_all(members).await
    };
    // Several rooms at a time, because each upgrade waits for a timer of the server.
    for rooms in Vec::from_iter(0..plan.rooms).chunks(20) {
        let joined = timeout(DEADLINE, try_join_all(rooms.iter().map(|room| join(*room)))).await??;
        clients.extend(joined.into_iter().flatten());
    }
    let mut talk = Talk { plan, clients, counted, next: 0 };
    talk.until_all_hear().await?;

    // Idle CPU time does not count toward the cost of a message.
    let before = plan.cpu_us()?;
    sleep(Duration::from_secs_f64(plan.seconds)).await;
    let idle = (plan.cpu_us()? - before) / plan.seconds;

    talk.as_fast_as_they_go(plan.seconds / 4.0).await?;
    let (before, begun) = (plan.cpu_us()?, Instant::now());
    let sent = talk.as_fast_as_they_go(plan.seconds).await? as f64;
    let took = begun.elapsed().as_secs_f64();
    print("publishes a second", sent / took);
    print("CPU of all servers for each of them, us", (plan.cpu_us()? - before - idle * took) / sent);
    print("latency at full speed, 99 %, us", quantile(&talk.counted.latencies(), 0.99));

    sleep(REST).await;
    let (before, begun) = (plan.cpu_us()?, Instant::now());
    let late = talk.at_a_rate().await?;
    let (used, took) = (plan.cpu_us()? - before, begun.elapsed().as_secs_f64());
    let cpu = (used - idle * took) / (plan.rate * plan.seconds);
    print(&format!("CPU of all servers for a publish at {} a second, us", plan.rate), cpu);
    print("CPU of an idle server, % of a core", idle / 1e4 / plan.servers.len() as f64);
    print(&format!("latency at {} a second, median, us", plan.rate), quantile(&late, 0.5));
    print(&format!("latency at {} a second, 99 %, us", plan.rate), quantile(&late, 0.99));
    Ok(())
}

impl Plan {
    /// Cumulative user and system time of the servers and the broker.
    fn cpu_us(&self) -> Outcome<f64> {
        let of = |process: &u32| -> Outcome<f64> {
            cpu_us(&std::fs::read_to_string(format!("/proc/{process}/stat"))?)
                .ok_or_else(|| "unreadable /proc/<pid>/stat".into())
        };
        self.processes.iter().map(of).sum()
    }
}

/// Fields 14 and 15 of proc(5), in hundredths of a second.
fn cpu_us(stat: &str) -> Option<f64> {
    // The name of the program is in brackets, and may hold spaces.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
    Some((ticks(11)? + ticks(12)?) * 1e4)
}

/// The members of all rooms.
struct Talk<'a> {
    plan: &'a Plan,
    clients: Vec<Client>,
    counted: Arc<Counted>,
    /// Selects the next sender.
    next: usize,
}

impl Talk<'_> {
    /// The next member of the next room sends `number`. Its latency is measured from `due`.
    fn speak(&mut self, number: u64, due: Instant) -> Outcome<()> {
        self.counted.expect(due);
        let (rooms, members) = (self.plan.rooms, self.plan.members);
        let (room, member) = (self.next % rooms, self.next / rooms % members);
        self.next += 1;
        self.clients[room * members + member].say(room, number, BYTES)
    }

    /// The number of deliveries expected for this many sent messages.
    fn due(&self, sent: u64) -> u64 {
        sent * (self.plan.members as u64 - 1)
    }

    /// Retries until one message from each member reaches all others, as the servers may not have discovered each other yet.
    async fn until_all_hear(&mut self) -> Outcome<()> {
        let begun = Instant::now();
        while begun.elapsed() < DEADLINE {
            self.counted.begin();
            let all = (self.plan.rooms * self.plan.members) as u64;
            for number in 0..all {
                self.speak(number, Instant::now())?;
            }
            if timeout(Duration::from_secs(5), self.counted.reach(self.due(all))).await.is_ok() {
                return Ok(());
            }
        }
        Err("the members of a room do not all hear each other".into())
    }

    /// Sends at maximum throughput. Returns the message count once the last message has reached all members.
    async fn as_fast_as_they_go(&mut self, seconds: f64) -> Outcome<u64> {
        self.counted.begin();
        let (end, mut sent) = (Instant::now() + Duration::from_secs_f64(seconds), 0);
        while Instant::now() < end {
            self.arrived(sent.max(WINDOW) - WINDOW).await?;
            self.speak(sent, Instant::now())?;
            sent += 1;
        }
        self.arrived(sent).await?;
        Ok(sent)
    }

    /// Sends at a fixed rate (open loop). Returns the sorted latency of each delivery, in microseconds from the scheduled send time.
    async fn at_a_rate(&mut self) -> Outcome<Vec<f64>> {
        let every = Duration::from_secs_f64(1.0 / self.plan.rate);
        let all = (self.plan.seconds * self.plan.rate) as u64;
        let begun = Instant::now() + every;
        self.counted.begin();
        for number in 0..all {
            let due = begun + every * number as u32;
            sleep_until(due).await;
            self.speak(number, due)?;
        }
        self.arrived(all).await?;
        Ok(self.counted.latencies())
    }

    async fn arrived(&self, sent: u64) -> Outcome<()> {
        let due = self.due(sent);
        let waited = timeout(DEADLINE, self.counted.reach(due)).await;
        waited.map_err(|_| format!("of {due} messages {} came", self.counted.count()).into())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn cpu_time_is_user_and_system() {
        let stat = "7 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0";
        assert_eq!(super::cpu_us(stat), Some(3_000_000.0));
    }
}
