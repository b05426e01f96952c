//! `cargo bench -p roomcast-testing --bench presence [-- 3 10]`: the cost of presence.
//!
//! Complete servers run on one thread, with simulated time and network. Each server watches every room, as `inform` does. Frame and
//! byte counts cover requests and responses. CPU time is the total of all servers, minus that of an equally long idle period.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use roomcast::status::Report;
use roomcast::{Client, Node};
use roomcast_testing::agent::{Answer, Ask};
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::Simulation;

const JOINS: usize = 10_000;
/// The number and duration of the steps that the joins are spread over.
const STEPS: usize = 100;
const STEP: Duration = Duration::from_millis(100);
/// Changes are batched for 50 ms.
const SETTLE: Duration = Duration::from_secs(1);
/// The timeout for any operation.
const DEADLINE: Duration = Duration::from_secs(120);

fn main() {
    let mut sizes: Vec<usize> = std::env::args().filter_map(|arg| arg.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![3, 10];
    }
    println!("For each join and each server that watches:\n");
    println!("| servers | watched rooms | clients before | frames | bytes | CPU time |");
    println!("|---:|---:|---:|---:|---:|---:|");
    for servers in sizes {
        for (rooms, before) in [(1, 0), (1, JOINS), (JOINS, 0)] {
            Watching::start(servers, rooms).measure(before);
        }
    }
}

struct Watching {
    simulation: Simulation,
    servers: usize,
    rooms: usize,
    /// Each server's view of the rooms.
    known: Vec<Arc<Known>>,
}

/// A server's started watches, and the total number of clients in its lists.
#[derive(Default)]
struct Known {
    watches: AtomicUsize,
    clients: AtomicUsize,
}

impl Watching {
    fn start(servers: usize, rooms: usize) -> Self {
        let mut simulation = Simulation::new(1, |_| {});
        (0..servers).for_each(|server| simulation.start(server, 1));
        let is_linked = |simulation: &mut Simulation, server| match simulation.ask(server, Ask::Members) {
            Answer::Members(members) => {
                members.len() == servers && members.iter().all(|member| member.linked)
            }
            other => panic!("server {server} answers {other:?}"),
        };
        while !(0..servers).all(|server| is_linked(&mut simulation, server)) {
            simulation.run(STEP);
        }
        Self { simulation, servers, rooms, known: Vec::new() }
    }

    /// Measures joins to rooms that already have clients.
    fn measure(mut self, before: usize) {
        self.join(before, 1);
        for server in 0..self.servers {
            let (rooms, known) = (self.rooms, Arc::<Known>::default());
            self.known.push(Arc::clone(&known));
            self.on(server, async move |node| (0..rooms).for_each(|room| watch(&node, room, &known)));
        }
        self.until_known(before);
        let begin = cpu_us();
        self.simulation.run(STEP * STEPS as u32 + SETTLE);
        let (idle, sent) = (cpu_us() - begin, self.sent());
        let begin = cpu_us();
        self.join(JOINS, STEPS);
        let (busy, now) = (cpu_us() - begin, self.sent());
        self.until_known(before + JOINS);
        let per = |number: f64| number / (JOINS * self.servers) as f64;
        let (frames, bytes) = (per((now.0 - sent.0) as f64), per((now.1 - sent.1) as f64));
        let cpu_us = per(busy - idle);
        let Self { servers, rooms, .. } = self;
        println!("| {servers} | {rooms} | {before} | {frames:.3} | {bytes:.0} | {cpu_us:.1} µs |");
    }

    /// Joins clients round-robin across rooms and servers.
    fn join(&mut self, joins: usize, steps: usize) {
        for step in 0..steps {
            let end = self.simulation.now() + STEP;
            let (servers, rooms) = (self.servers, self.rooms);
            let joins = step * joins / steps..(step + 1) * joins / steps;
            for server in 0..servers {
                let joins = joins.clone().filter(move |join| join % servers == server);
                self.on(server, async move |node| {
                    let bench = node.namespace("/bench").expect("a short path");
                    let join = |join: usize| {
                        let client = bench.connect(|_| {});
                        client.set_data(format!("user {join}")).expect("short data");
                        client.join((join % rooms).to_string()).expect("a short name");
                        client
                    };
                    let clients: Vec<Client> = joins.map(join).collect();
                    tokio::spawn(async move {
                        let _clients = clients;
                        pending::<()>().await;
                    });
                });
            }
            self.simulation.run(end.saturating_sub(self.simulation.now()));
        }
        self.simulation.run(SETTLE);
    }

    fn on<F: Future<Output = ()> + 'static>(
        &mut self,
        server: usize,
        work: impl FnOnce(Node) -> F + Send + 'static,
    ) {
        self.simulation.on(server, DEADLINE, work).expect("it does not take long");
    }

    /// Waits until every server watches every room and lists this many clients.
    fn until_known(&mut self, clients: usize) {
        let (end, expected) = (self.simulation.now() + DEADLINE, (self.rooms, clients));
        let known = |known: &Arc<Known>| {
            (known.watches.load(Ordering::Relaxed), known.clients.load(Ordering::Relaxed))
        };
        while self.known.iter().map(known).any(|known| known != expected) {
            assert!(self.simulation.now() < end, "not every server knows of {expected:?}");
            self.simulation.run(STEP);
        }
    }

    /// The request and response frames that all servers have sent, and their size in bytes.
    fn sent(&mut self) -> (u64, u64) {
        let sum = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
        for server in 0..self.servers {
            let sum = Arc::clone(&sum);
            self.on(server, async move |node| {
                for link in Report::collect(&node).links {
                    for kind in ["request", "answer", "end", "credit", "cancel"] {
                        let sent = link.sent.get(kind).copied().unwrap_or_default();
                        sum[0].fetch_add(sent.frames as usize, Ordering::Relaxed);
                        sum[1].fetch_add(sent.bytes as usize, Ordering::Relaxed);
                    }
                }
            });
        }
        let [frames, bytes] = [0, 1].map(|at| sum[at].load(Ordering::Relaxed) as u64);
        (frames, bytes)
    }
}

/// The CPU time of this thread, on which all servers run.
fn cpu_us() -> f64 {
    let times = std::fs::read_to_string("/proc/self/schedstat").expect("Linux tells the CPU time");
    let nanoseconds = times.split(' ').next().and_then(|time| time.parse::<f64>().ok());
    nanoseconds.expect("the first number is the time") / 1e3
}

/// Watches a room on a server.
fn watch(node: &Node, room: usize, known: &Arc<Known>) {
    let presence = node.namespace("/bench").expect("a short path").presence(room.to_string());
    let known = Arc::clone(known);
    tokio::spawn(async move {
        let (mut list, mut before) = (presence.watch().await.expect("few rooms"), 0);
        known.watches.fetch_add(1, Ordering::Relaxed);
        loop {
            known.clients.fetch_add(list.len(), Ordering::Relaxed);
            known.clients.fetch_sub(std::mem::replace(&mut before, list.len()), Ordering::Relaxed);
            if list.next().await.is_none() {
                return;
            }
        }
    });
}
