//! All clients of the bench `many_clients`, on one thread: they connect, receive broadcasts, message each other and disconnect.

mod client;

use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use self::client::{Client, Progress};
use crate::balancer::Balancer;
use crate::clients::many_files;
use crate::measure::quantile;
use crate::processes::{Processes, Usage};
use crate::{DEADLINE, Outcome, print};

/// Concurrent handshakes per server. More would overflow its accept queue, and the bench would measure SYN retransmissions.
const HANDSHAKES: usize = 100;
/// Direct messages in flight per server.
const WINDOW: usize = 128;
/// Bytes of the text of a message.
const BYTES: usize = 256;

#[derive(Deserialize)]
pub(crate) struct Plan {
    balancer: Balancer,
    processes: Processes,
    /// Clients per server.
    clients: usize,
    /// Deliveries per server before each measurement. It is a count and not a time, so that V8 has compiled the hot code on a slow machine too.
    warm_up: usize,
    /// How long each kind of message is measured.
    seconds: f64,
}

/// Measures, and prints the results. Fails unless every client gets exactly its messages. Must run in a `LocalSet`.
pub(crate) async fn run(plan: &Plan) -> Outcome<()> {
    many_files()?;
    let count = (plan.clients * plan.balancer.servers.len()) as f64;
    let duration = Duration::from_secs_f64(plan.seconds);
    let warm_up = plan.warm_up * plan.balancer.servers.len();
    let processes = &plan.processes;

    let cpu_before = processes.idle().await?;
    let files_before = processes.open_files()?;
    let resident_before = processes.resident_kib()?;
    let begun = Instant::now();
    let mut crowd = Crowd::connect(plan).await?;
    print("connect: time for all clients (ms)", begun.elapsed().as_secs_f64() * 1e3);
    print("connect: CPU time per client (µs)", (processes.idle().await? - cpu_before) / count);
    print("resident memory per client (KiB)", (processes.resident_kib()? - resident_before) / count);
    print("open files per client", (processes.open_files()? - files_before) / count);
    let forwarded = crowd.clients.iter().filter(|client| client.is_forwarded).count();
    print("forwarded clients (%)", forwarded as f64 * 100.0 / count);

    crowd.broadcast(|due| due < warm_up).await?;
    let bytes_before = processes.link_bytes()?;
    let stopwatch = processes.start()?;
    let latencies_ms = crowd.broadcast(|_| stopwatch.elapsed() < duration).await?;
    print_usage("broadcast", &stopwatch.stop()?, latencies_ms.len() as f64 * count);
    print("broadcast: time until the last client has it (ms)", quantile(&latencies_ms, 0.5));
    processes.print_traffic("broadcast: ", bytes_before, latencies_ms.len())?;

    crowd.message_users(|due| due < warm_up).await?;
    let stopwatch = processes.start()?;
    let deliveries = crowd.message_users(|_| stopwatch.elapsed() < duration).await?;
    print_usage("message to a user", &stopwatch.stop()?, deliveries as f64);

    let cpu_before = processes.idle().await?;
    let begun = Instant::now();
    timeout(DEADLINE, crowd.disconnect()).await??;
    print("disconnect: time for all clients (ms)", begun.elapsed().as_secs_f64() * 1e3);
    print("disconnect: CPU time per client (µs)", (processes.idle().await? - cpu_before) / count);
    Ok(())
}

fn print_usage(phase: &str, usage: &Usage, deliveries: f64) {
    print(&format!("{phase}: throughput (deliveries/s)"), deliveries / usage.seconds);
    print(&format!("{phase}: CPU time per delivery (µs)"), usage.cpu_us / deliveries);
    print(&format!("{phase}: load generator (% of a core)"), usage.own_percent);
}

/// The clients of all servers. The index of a client is the number of its user.
struct Crowd {
    clients: Vec<Client>,
    progress: Rc<Progress>,
    /// Direct messages in flight.
    window: usize,
    /// Deliveries expected since the start.
    due: usize,
    /// The state of [`Self::pick`].
    random: u64,
}

impl Crowd {
    async fn connect(plan: &Plan) -> Outcome<Self> {
        let progress = Rc::new(Progress::default());
        let servers = plan.balancer.servers.len();
        let clients = stream::iter(0..plan.clients * servers)
            .map(async |user| timeout(DEADLINE, Client::connect(&plan.balancer, user, &progress)).await?)
            .buffered(HANDSHAKES * servers)
            .try_collect()
            .await?;
        Ok(Self { clients, progress, window: WINDOW * servers, due: 0, random: 0 })
    }

    /// Broadcasts one message at a time, while `goes_on` holds for the deliveries so far. Returns the time that each took to its last
    /// client, in milliseconds, sorted.
    async fn broadcast(&mut self, goes_on: impl Fn(usize) -> bool) -> Outcome<Vec<f64>> {
        let (first, mut latencies_ms) = (self.due, Vec::new());
        let text = "a".repeat(BYTES);
        while goes_on(self.due - first) {
            self.clients.iter_mut().for_each(|client| client.expected += 1);
            self.due += self.clients.len();
            let begun = Instant::now();
            let sender = self.pick();
            self.clients[sender].send(format!(r#"42["announce","{text}"]"#))?;
            self.progress.reach(self.due).await?;
            latencies_ms.push(begun.elapsed().as_secs_f64() * 1e3);
        }
        latencies_ms.sort_by(f64::total_cmp);
        Ok(latencies_ms)
    }

    /// Sends messages from client to client, as fast as they arrive, while `goes_on` holds for their number. Returns their number.
    async fn message_users(&mut self, goes_on: impl Fn(usize) -> bool) -> Outcome<usize> {
        let (first, count) = (self.due, self.clients.len());
        let text = "a".repeat(BYTES);
        while goes_on(self.due - first) {
            self.progress.reach(self.due.saturating_sub(self.window)).await?;
            let (sender, recipient) = (self.pick(), self.pick());
            // The server does not echo a message to its sender.
            let sender = if sender == recipient { (sender + 1) % count } else { sender };
            self.clients[recipient].expected += 1;
            self.clients[sender].send(format!(r#"42["say","user-{recipient}","{text}"]"#))?;
            self.due += 1;
        }
        self.progress.reach(self.due).await?;
        Ok(self.due - first)
    }

    /// Closes all connections at once, and checks the deliveries of each client.
    async fn disconnect(self) -> Outcome<()> {
        let closing: Vec<_> = self.clients.into_iter().map(Client::close).collect();
        for closed in closing {
            closed.await?;
        }
        Ok(())
    }

    /// A pseudo-random client, by Knuth's linear congruential generator for MMIX.
    fn pick(&mut self) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % self.clients.len()
    }
}
