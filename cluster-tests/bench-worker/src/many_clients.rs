//! All clients of the bench `many_clients`, on one thread: they connect, receive broadcasts, message each other and disconnect.

use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use crate::balancer::Balancer;
use crate::measure::quantile;
use crate::processes::{Processes, Usage};
use crate::tally::{Tally, schedule};
use crate::{DEADLINE, Outcome, print};

/// Direct messages in flight per server.
const WINDOW: usize = 128;
/// The same for the whole cluster, in the warm-up for paced measurements. With Redis, every server reads every message, so a large
/// cluster would fall behind until publishes time out.
const PACED_WARM_UP_WINDOW: usize = 16;
/// One in this many clients connects before the first reading of the retained memory, which therefore excludes a server's fixed costs.
const EARLY_CLIENTS_DIVISOR: usize = 4;
/// The name of each call, and the event that makes a server perform it and reply to the sender.
const CALLS: [(&str, &str); 2] = [("fetchSockets", "fetch"), ("acknowledged emit", "ask")];
const QUIET_BROADCASTS: usize = 4;
/// After this pause, a server no longer batches its writes.
const QUIET_PAUSE_US: u64 = 300_000;

#[derive(Deserialize)]
pub(crate) struct Plan {
    balancer: Balancer,
    processes: Processes,
    scope: Scope,
    /// Clients per server.
    clients: usize,
    /// Deliveries before each measurement. It is a count and not a time, so that V8 has compiled the hot code on a slow machine too.
    warm_up: usize,
    /// How long each kind of message is measured.
    seconds: f64,
    /// The fixed rate of messages to users and of paced connects, per second in the whole cluster.
    rate: f64,
}

#[derive(Clone, Copy, Deserialize)]
enum Scope {
    /// The clients connect at once, and all kinds of messages are measured.
    Full,
    /// Only connects and messages to users, both at the fixed rate.
    Paced,
    /// The same, and then calls that await a result from a user's room.
    Calls,
}

/// Measures, and prints the results. Fails unless every client gets exactly its messages.
pub(crate) fn run(plan: &Plan) -> Outcome<()> {
    let mut crowd = Crowd::new(&plan.balancer)?;
    let count = plan.clients * plan.balancer.servers.len();
    match plan.scope {
        Scope::Full => {
            measure_connects(&mut crowd, &plan.processes, count)?;
            measure_broadcasts(&mut crowd, plan)?;
            let window = WINDOW * plan.balancer.servers.len();
            crowd.message_users(window, |sent| sent < plan.warm_up)?;
            measure_paced_messages(&mut crowd, plan)?;
            let stopwatch = plan.processes.start()?;
            let deliveries =
                crowd.message_users(window, |_| stopwatch.elapsed().as_secs_f64() < plan.seconds)?;
            print_usage("message to a user", &stopwatch.stop()?, deliveries as f64);
            measure_disconnects(crowd, &plan.processes)
        }
        Scope::Paced | Scope::Calls => {
            // As many clients warm the servers up, and stay.
            crowd.connect(count)?;
            crowd.message_users(PACED_WARM_UP_WINDOW, |sent| sent < plan.warm_up)?;
            measure_paced_connects(&mut crowd, plan, count)?;
            measure_paced_messages(&mut crowd, plan)?;
            if matches!(plan.scope, Scope::Calls) {
                CALLS
                    .into_iter()
                    .try_for_each(|(name, event)| measure_calls(&mut crowd, plan, name, event))?;
            }
            crowd.disconnect()
        }
    }
}

fn measure_connects(crowd: &mut Crowd<'_>, processes: &Processes, count: usize) -> Outcome<()> {
    let (mut elapsed, mut cpu_us) = (Duration::ZERO, 0.0);
    let mut connect = |count: usize| -> Outcome<()> {
        let (cpu_before, begun) = (processes.cpu_us()?, Instant::now());
        crowd.connect(count)?;
        elapsed += begun.elapsed();
        cpu_us += processes.idle()? - cpu_before;
        Ok(())
    };
    let early = count / EARLY_CLIENTS_DIVISOR;
    processes.idle()?;
    let files_before = processes.open_files()?;
    connect(early)?;
    let retained_before = processes.retained_kib()?;
    connect(count - early)?;

    let per_client = |total: f64| total / count as f64;
    print("connect: time for all clients (ms)", elapsed.as_secs_f64() * 1e3);
    print("connect: CPU time per client (µs)", per_client(cpu_us));
    print("resident memory of a server (MiB)", processes.server_kib()? / 1024.0);
    let retained_kib = processes.retained_kib()? - retained_before;
    print("retained memory per client (KiB)", retained_kib / (count - early) as f64);
    print("open files per client", per_client(processes.open_files()? - files_before));
    let forwarded = (0..count).filter(|user| crowd.balancer.is_forwarded(*user)).count();
    print("forwarded clients (%)", per_client(forwarded as f64 * 100.0));
    Ok(())
}

fn measure_paced_connects(crowd: &mut Crowd<'_>, plan: &Plan, count: usize) -> Outcome<()> {
    plan.processes.idle()?;
    let stopwatch = plan.processes.start()?;
    for due_us in schedule(crowd.tally.pool.now_us(), plan.rate, count) {
        crowd.tally.wait_until(due_us)?;
        crowd.add_client()?;
    }
    crowd.tally.until_connected()?;
    let usage = stopwatch.stop()?;
    print("paced connect: rate (connects/s)", count as f64 / usage.seconds);
    print("paced connect: CPU time per client (µs)", usage.cpu_us / count as f64);
    Ok(())
}

fn measure_broadcasts(crowd: &mut Crowd<'_>, plan: &Plan) -> Outcome<()> {
    let processes = &plan.processes;
    crowd.broadcast(|deliveries| deliveries < plan.warm_up)?;
    let bytes_before = processes.link_bytes()?;
    let stopwatch = processes.start()?;
    let latencies_ms = crowd.broadcast(|_| stopwatch.elapsed().as_secs_f64() < plan.seconds)?;
    print_usage("broadcast", &stopwatch.stop()?, (latencies_ms.len() * crowd.size()) as f64);
    print("broadcast: time until the last client has it (ms)", quantile(&latencies_ms, 0.5));
    processes.print_traffic("broadcast: ", bytes_before, latencies_ms.len())?;

    processes.idle()?;
    let stopwatch = processes.start()?;
    let mut latencies_ms = Vec::new();
    for _ in 0..QUIET_BROADCASTS {
        crowd.tally.wait_until(crowd.tally.pool.now_us() + QUIET_PAUSE_US)?;
        latencies_ms.push(crowd.announce()?);
    }
    let cpu_us = stopwatch.stop()?.cpu_us;
    latencies_ms.sort_by(f64::total_cmp);
    print("quiet broadcast: CPU time per delivery (µs)", cpu_us / (QUIET_BROADCASTS * crowd.size()) as f64);
    print("quiet broadcast: time until the last client has it (ms)", quantile(&latencies_ms, 0.5));
    Ok(())
}

fn measure_paced_messages(crowd: &mut Crowd<'_>, plan: &Plan) -> Outcome<()> {
    measure_paced(crowd, plan, "message to a user", "delivery", Crowd::message_user)
}

fn measure_calls(crowd: &mut Crowd<'_>, plan: &Plan, name: &str, event: &str) -> Outcome<()> {
    let call = |crowd: &mut Crowd<'_>, due_us| crowd.call(event, due_us);
    crowd.send_each(PACED_WARM_UP_WINDOW, |sent| sent < plan.warm_up, call)?;
    measure_paced(crowd, plan, name, "call", call)
}

/// An open loop, so that a late message counts from its scheduled time.
fn measure_paced<'a>(
    crowd: &mut Crowd<'a>,
    plan: &Plan,
    name: &str,
    unit: &str,
    send: impl Fn(&mut Crowd<'a>, u64),
) -> Outcome<()> {
    let count = (plan.rate * plan.seconds).ceil() as usize;
    plan.processes.idle()?;
    crowd.tally.begin_round();
    let stopwatch = plan.processes.start()?;
    for due_us in schedule(crowd.tally.pool.now_us(), plan.rate, count) {
        let due_us = crowd.tally.wait_until(due_us)?;
        send(crowd, due_us);
    }
    crowd.tally.reach(count)?;
    let usage = stopwatch.stop()?;
    let latencies_us = crowd.tally.latencies_us();
    print(&format!("paced {name}: rate (messages/s)"), count as f64 / usage.seconds);
    print(&format!("paced {name}: CPU time per {unit} (µs)"), usage.cpu_us / count as f64);
    print(&format!("paced {name}: median latency (ms)"), quantile(&latencies_us, 0.5) / 1e3);
    print(&format!("paced {name}: 99th percentile latency (ms)"), quantile(&latencies_us, 0.99) / 1e3);
    Ok(())
}

fn measure_disconnects(crowd: Crowd<'_>, processes: &Processes) -> Outcome<()> {
    let count = crowd.size() as f64;
    let cpu_before = processes.idle()?;
    let begun = Instant::now();
    crowd.disconnect()?;
    print("disconnect: time for all clients (ms)", begun.elapsed().as_secs_f64() * 1e3);
    print("disconnect: CPU time per client (µs)", (processes.idle()? - cpu_before) / count);
    Ok(())
}

fn print_usage(phase: &str, usage: &Usage, deliveries: f64) {
    print(&format!("{phase}: throughput (deliveries/s)"), deliveries / usage.seconds);
    print(&format!("{phase}: CPU time per delivery (µs)"), usage.cpu_us / deliveries);
    print(&format!("{phase}: load generator (% of a core)"), usage.own_percent);
}

/// The clients of all servers. The number of a client is that of its user.
struct Crowd<'a> {
    balancer: &'a Balancer,
    tally: Tally,
    /// The number of messages that were addressed to each client.
    expected: Vec<usize>,
    /// The state of [`Self::pick`].
    random: u64,
}

impl<'a> Crowd<'a> {
    fn new(balancer: &'a Balancer) -> Outcome<Self> {
        Ok(Self { balancer, tally: Tally::new(balancer.servers.len())?, expected: Vec::new(), random: 0 })
    }

    fn size(&self) -> usize {
        self.expected.len()
    }

    /// Connects further clients, as fast as the servers accept them.
    fn connect(&mut self, count: usize) -> Outcome<()> {
        for _ in 0..count {
            self.add_client()?;
        }
        self.tally.until_connected()
    }

    /// Broadcasts one message at a time, while `goes_on` holds for the deliveries so far. Returns the time that each took to its last
    /// client, in milliseconds, sorted.
    fn broadcast(&mut self, goes_on: impl Fn(usize) -> bool) -> Outcome<Vec<f64>> {
        let mut latencies_ms = Vec::new();
        while goes_on(latencies_ms.len() * self.size()) {
            latencies_ms.push(self.announce()?);
        }
        latencies_ms.sort_by(f64::total_cmp);
        Ok(latencies_ms)
    }

    fn message_users(&mut self, window: usize, goes_on: impl Fn(usize) -> bool) -> Outcome<usize> {
        self.send_each(window, goes_on, Self::message_user)
    }

    /// Sends messages with `window` of them in flight, while `goes_on` holds for their number. Returns their number.
    fn send_each(
        &mut self,
        window: usize,
        goes_on: impl Fn(usize) -> bool,
        send: impl Fn(&mut Self, u64),
    ) -> Outcome<usize> {
        let mut sent: usize = 0;
        self.tally.begin_round();
        while goes_on(sent) {
            self.tally.reach(sent.saturating_sub(window))?;
            let now_us = self.tally.pool.now_us();
            send(self, now_us);
            sent += 1;
        }
        self.tally.reach(sent)?;
        Ok(sent)
    }

    /// Closes all connections at once, and fails on a lost, repeated or misrouted message.
    fn disconnect(mut self) -> Outcome<()> {
        let size = self.size();
        for client in 0..size {
            self.tally.pool.close(client);
        }
        if !self.tally.wait_for(DEADLINE, |tally| tally.pool.closed() == size)? {
            return Err("the servers do not close all connections".into());
        }
        match self
            .tally
            .received()
            .iter()
            .zip(&self.expected)
            .find(|(received, expected)| received != expected)
        {
            Some((received, expected)) => {
                Err(format!("a client received {received} messages, expected {expected}").into())
            }
            None => Ok(()),
        }
    }

    fn add_client(&mut self) -> Outcome<()> {
        let user = self.size();
        self.tally.connect(self.balancer.settings(user, format!("user-{user}")))?;
        self.expected.push(0);
        Ok(())
    }

    /// Broadcasts a message, and returns the time to its last client, in milliseconds.
    fn announce(&mut self) -> Outcome<f64> {
        self.expected.iter_mut().for_each(|expected| *expected += 1);
        self.tally.begin_round();
        let (sender, begun_us) = (self.pick(), self.tally.pool.now_us());
        let text = self.tally.message(begun_us);
        self.tally.pool.send(sender, format!(r#"42["announce","{text}"]"#).as_bytes());
        self.tally.reach(self.size())?;
        Ok((self.tally.pool.now_us() - begun_us) as f64 / 1e3)
    }

    /// Queues a message from one random client to another. Its latency counts from `due_us`.
    fn message_user(&mut self, due_us: u64) {
        let (sender, recipient) = (self.pick(), self.pick());
        // The server does not echo a message to its sender.
        let sender = if sender == recipient { (sender + 1) % self.size() } else { sender };
        self.expected[recipient] += 1;
        let text = self.tally.message(due_us);
        self.tally.pool.send(sender, format!(r#"42["say","user-{recipient}","{text}"]"#).as_bytes());
    }

    /// Queues an event with which one random client makes its server call the room of another.
    fn call(&mut self, event: &str, due_us: u64) {
        let (sender, user) = (self.pick(), self.pick());
        self.expected[sender] += 1;
        let text = self.tally.message(due_us);
        self.tally.pool.send(sender, format!(r#"42["{event}","user-{user}","{text}"]"#).as_bytes());
    }

    /// A pseudo-random client, by Knuth's linear congruential generator for MMIX.
    fn pick(&mut self) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % self.size()
    }
}
