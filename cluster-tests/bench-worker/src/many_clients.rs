//! All clients of the bench `many_clients`, on one thread: they connect, receive broadcasts, message each other and disconnect.

mod client;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use self::client::{Client, Progress};
use crate::clients::many_files;
use crate::measure::quantile;
use crate::{DEADLINE, Outcome, print};

/// Concurrent handshakes per server. More would overflow its accept queue, and the bench would measure SYN retransmissions.
const HANDSHAKES: usize = 100;
/// Direct messages in flight per server.
const WINDOW: usize = 128;
/// Bytes of the text of a message.
const BYTES: usize = 256;
/// Deliveries per server before each measurement. It is a count and not a time, so that V8 has compiled the hot code on a slow machine too.
const WARM_UP: usize = 15_000;
/// The servers count as idle after this long below [`IDLE_SHARE`] of a core.
const IDLE_TIME: Duration = Duration::from_millis(250);
const IDLE_SHARE: f64 = 0.1;

#[derive(Deserialize)]
pub(crate) struct Plan {
    /// The client address of each server, `host:port`.
    servers: Vec<String>,
    /// The servers, and the broker if there is one.
    processes: Vec<u32>,
    /// Clients per server.
    clients: usize,
    /// How long each kind of message is measured.
    seconds: f64,
}

/// Measures, and prints the results. Fails unless every client gets exactly its messages. Must run in a `LocalSet`.
pub(crate) async fn run(plan: &Plan) -> Outcome<()> {
    many_files()?;
    let count = (plan.clients * plan.servers.len()) as f64;
    let (duration, warm_up) = (Duration::from_secs_f64(plan.seconds), WARM_UP * plan.servers.len());

    let (cpu_before, resident_before, begun) = (plan.idle().await?, plan.resident_kib()?, Instant::now());
    let mut crowd = Crowd::connect(plan).await?;
    print("connect all, duration (ms)", begun.elapsed().as_secs_f64() * 1e3);
    print("connect all, CPU time per client (µs)", (plan.idle().await? - cpu_before) / count);
    print("resident memory per client (KiB)", (plan.resident_kib()? - resident_before) / count);

    crowd.broadcast(|due| due < warm_up).await?;
    let (cpu_before, begun) = (plan.cpu_us()?, Instant::now());
    let latencies_ms = crowd.broadcast(|_| begun.elapsed() < duration).await?;
    let deliveries = latencies_ms.len() as f64 * count;
    print("broadcast, deliveries/s", deliveries / begun.elapsed().as_secs_f64());
    print("broadcast, CPU time per delivery (µs)", (plan.cpu_us()? - cpu_before) / deliveries);
    print("broadcast, time until the last client has it (ms)", quantile(&latencies_ms, 0.5));

    crowd.message_users(|due| due < warm_up).await?;
    let (cpu_before, begun) = (plan.cpu_us()?, Instant::now());
    let deliveries = crowd.message_users(|_| begun.elapsed() < duration).await? as f64;
    print("message to a user, deliveries/s", deliveries / begun.elapsed().as_secs_f64());
    print("message to a user, CPU time per delivery (µs)", (plan.cpu_us()? - cpu_before) / deliveries);

    let (cpu_before, begun) = (plan.idle().await?, Instant::now());
    timeout(DEADLINE, crowd.disconnect()).await??;
    print("disconnect all, duration (ms)", begun.elapsed().as_secs_f64() * 1e3);
    print("disconnect all, CPU time per client (µs)", (plan.idle().await? - cpu_before) / count);
    Ok(())
}

impl Plan {
    /// Waits until the servers have finished their deferred work, and returns their CPU time.
    async fn idle(&self) -> Outcome<f64> {
        let (begun, mut before) = (Instant::now(), self.cpu_us()?);
        while begun.elapsed() < DEADLINE {
            sleep(IDLE_TIME).await;
            let now = self.cpu_us()?;
            if now - before < IDLE_TIME.as_secs_f64() * 1e6 * IDLE_SHARE {
                return Ok(now);
            }
            before = now;
        }
        Err("the servers do not become idle".into())
    }

    /// The CPU time of all threads of the servers and the broker. The ticks of `/proc/<pid>/stat` are too coarse for 500 clients.
    fn cpu_us(&self) -> Outcome<f64> {
        let mut total_ns = 0.0;
        for process in &self.processes {
            for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
                // The thread may have ended meanwhile.
                if let Ok(schedstat) = std::fs::read_to_string(thread?.path().join("schedstat")) {
                    total_ns += first_number(&schedstat)?;
                }
            }
        }
        Ok(total_ns / 1e3)
    }

    /// The resident memory of the servers and the broker.
    fn resident_kib(&self) -> Outcome<f64> {
        let of = |process: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
            first_number(status.split_once("VmRSS:").ok_or("a server has ended")?.1)
        };
        self.processes.iter().map(of).sum()
    }
}

fn first_number(text: &str) -> Outcome<f64> {
    Ok(text.split_whitespace().next().unwrap_or_default().parse()?)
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
        let servers = plan.servers.iter().enumerate().map(|(number, server)| {
            let users = stream::iter(number * plan.clients..(number + 1) * plan.clients);
            let clients =
                users.map(async |user| timeout(DEADLINE, Client::connect(server, user, &progress)).await?);
            clients.buffered(HANDSHAKES).try_collect::<Vec<_>>()
        });
        let clients = try_join_all(servers).await?.into_iter().flatten().collect();
        Ok(Self { clients, progress, window: WINDOW * plan.servers.len(), due: 0, random: 0 })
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
