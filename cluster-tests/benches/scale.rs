//! `cargo bench -p roomcast-testing --bench scale [-- 3 10 30 100]`: overhead by cluster size. With `--replace`, all servers are
//! replaced at the end, a quarter at a time.
//!
//! Complete servers run on all processors, with simulated time and network. Byte counts and times are nearly reproducible,
//! regardless of other load on the machine.

use std::time::Duration;

use roomcast_testing::agent::{Answer, Ask, Listed};
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::Simulation;

/// The interval for polling the cluster's state.
const LOOK: Duration = Duration::from_millis(50);
/// The settling time after the last change, and the duration of the idle measurement.
const SETTLE: Duration = Duration::from_secs(7);
const IDLE: Duration = Duration::from_secs(6);
/// The timeout for any operation.
const DEADLINE: Duration = Duration::from_secs(120);
/// A rolling update replaces the servers in this many batches, as Kubernetes does by default.
const PARTS: usize = 4;
/// The interval between batches. Gossip remembers departed servers for a minute.
const PART_PAUSE: Duration = Duration::from_secs(30);
/// The size of the UDP and IPv4 headers, in bytes.
const HEADERS: u64 = 28;

fn main() {
    let mut sizes: Vec<usize> = std::env::args().filter_map(|arg| arg.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![3, 10, 30, 100];
    }
    let replaces = std::env::args().any(|arg| arg == "--replace");
    println!(
        "| servers | linked after | an idle one sends | a killed one is suspected after | dead after | a new one is linked after |\n|---:|---:|---:|---:|---:|---:|"
    );
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    for servers in sizes {
        let mut cluster = Growing { simulation: Simulation::with_threads(1, |_| {}, threads), servers };
        // One seed, as with a service name.
        (0..servers).for_each(|server| cluster.simulation.start(server, 1));
        let linked = cluster.until(|member| member.linked && member.state == "live");
        cluster.simulation.run(SETTLE);
        let before = cluster.simulation.traffic();
        cluster.simulation.run(IDLE);
        let after = cluster.simulation.traffic();
        let bytes = after.sent_bytes - before.sent_bytes + HEADERS * (after.sent - before.sent);
        let rate = bytes as f64 / 1024.0 / IDLE.as_secs_f64() / servers as f64;

        let killed = servers - 1;
        cluster.simulation.kill(killed);
        cluster.servers -= 1;
        let suspected = cluster.until(|member| member.run.0 != killed || member.state != "live");
        let dead = suspected + cluster.until(|member| member.run.0 != killed || member.state == "dead");

        // A rolling update: the killed server restarts, then others are replaced.
        cluster.servers += 1;
        let mut new: f64 = 0.0;
        for server in [killed, 0, 1] {
            if server != killed {
                cluster.simulation.leave(server);
            }
            // Two seeds, because one of them is replaced, too.
            cluster.simulation.start(server, 2);
            new = new.max(cluster.until(|member| member.linked && member.state == "live"));
        }
        println!(
            "| {servers} | {linked:.1} s | {rate:.1} KiB/s | {suspected:.1} s | {dead:.1} s | {new:.1} s |"
        );
        if replaces {
            cluster.replace();
        }
    }
}

struct Growing {
    simulation: Simulation,
    /// The running servers, which come first.
    servers: usize,
}

impl Growing {
    /// Replaces all servers, and prints how long each batch takes to become fully linked.
    fn replace(&mut self) {
        for part in 0..PARTS {
            self.simulation.run(PART_PAUSE);
            let servers: Vec<usize> = (part..self.servers).step_by(PARTS).collect();
            self.simulation.leave_together(&servers);
            servers.iter().for_each(|server| self.simulation.start(*server, 2));
            let linked = self.until(|member| member.linked && member.state == "live");
            println!(
                "{} of {} servers were replaced: linked after {linked:.1} s",
                servers.len(),
                self.servers
            );
        }
    }

    /// Advances time until the condition holds for every peer that any server lists; returns the elapsed seconds.
    fn until(&mut self, holds: impl Fn(&Listed) -> bool) -> f64 {
        let begun = self.simulation.now();
        while !(0..self.servers).all(|server| match self.simulation.ask(server, Ask::Members) {
            Answer::Members(members) => members.len() >= self.servers && members[1..].iter().all(&holds),
            other => panic!("server {server} answers {other:?}"),
        }) {
            assert!(self.simulation.now() - begun < DEADLINE, "{} servers wait too long", self.servers);
            self.simulation.run(LOOK);
        }
        (self.simulation.now() - begun).as_secs_f64()
    }
}
