//! End-to-end delivery under faults: roomcast's guarantees, measured from client to client.
//!
//! Three processes of the `chat` example each serve official clients. The clients continuously send numbered messages to one room, and keep
//! a ledger of their deliveries (`js/ledger.mjs`). These are black-box tests: they start programs, read `/metrics`, and count.
//!
//! No message may be duplicated, reordered or lost. Only servers that are permanently partitioned may lose messages, and then their metrics
//! must report at least as many losses.

use std::fmt::Display;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use support::release;
use tokio::net::UdpSocket;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::processes::{self, DEADLINE, Process, RpcProcess, get, own_ip};

const NAMES: [&str; 3] = ["a", "b", "c"];
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
/// The metrics for losses between servers, and the metric for losses between a server and its clients.
const LOST_BETWEEN_SERVERS: [&str; 2] =
    ["roomcast_drops_total", "roomcast_gap_frames_total{direction=\"sent\"}"];
const LOST_AT_CLIENTS: &str = "roomcast_client_drops_total";
/// The size of the large room, how many of its clients connect concurrently, and the backlog that each receives in one burst.
const LISTENERS: u32 = 2_000;
const WAVE: u32 = 250;
const BACKLOG: u32 = 150;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stall_of_3_s_loses_nothing() {
    frozen("frozen for 3 s", 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stall_of_10_s_loses_nothing() {
    frozen("frozen for 10 s", 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_of_2_s_loses_nothing() {
    cut_off("cut off for 2 s", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_partition_of_10_s_loses_nothing() {
    cut_off("cut off for 10 s", 10).await;
}

async fn frozen(scenario: &str, seconds: u64) {
    let Some(mut cluster) = Workload::start(&[]).await else { return };
    cluster.signal(B, "STOP").await;
    sleep(Duration::from_secs(seconds)).await;
    cluster.signal(B, "CONT").await;
    cluster.wait_for_delivery().await;
    cluster.judge(scenario).await;
}

async fn cut_off(scenario: &str, seconds: u64) {
    let Some(mut cluster) = Workload::start(&[]).await else { return };
    cluster.cut_off(B, true);
    sleep(Duration::from_secs(seconds)).await;
    cluster.cut_off(B, false);
    cluster.wait_for_delivery().await;
    cluster.judge(scenario).await;
}

/// `a` and `c` know of each other only through `b`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn servers_that_never_link_report_their_losses() {
    let Some(cluster) = Workload::start(&[(A, C)]).await else { return };
    // How long the clients send across the partition.
    sleep(Duration::from_secs(2)).await;
    cluster.judge("never linked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_survives_a_crash_and_restart() {
    let Some(mut cluster) = Workload::start(&[]).await else { return };
    cluster.restart(B, "KILL").await;
    cluster.judge("killed and started again").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_loses_nothing() {
    let Some(mut cluster) = Workload::start(&[]).await else { return };
    for server in [A, B, C] {
        cluster.restart(server, "TERM").await;
    }
    cluster.judge("rolling restart").await;
}

/// Updates the release's servers to today's version one at a time, and rolls them back. Both versions run the same small program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn a_rolling_update_from_the_newest_release_and_back_loses_nothing() {
    let Some(released) = release::build() else { return };
    let today = processes::server();
    let Some(mut cluster) = Workload::of(&released.server, &[]).await else { return };
    for program in [today, &released.server] {
        cluster.program = program;
        for server in [A, B, C] {
            cluster.restart(server, "TERM").await;
        }
    }
    cluster.judge("rolling update").await;
}

/// One server is in another data centre. Its links stay up, and it finds its peers again after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn links_between_data_centres_stay_up_and_lose_nothing() {
    let Some(mut cluster) = Workload::start(&[]).await else { return };
    for server in [A, B] {
        cluster.relay.delay(server, C, Duration::from_millis(80));
    }
    let ended = r#"roomcast_link_changes_total{change="down"}"#;
    assert!(cluster.get(C, "/metrics").await.1.contains(ended), "there is no metric {ended}");
    let before = cluster.metric(C, ended).await;
    // An observation period, in which no link may go down.
    sleep(Duration::from_secs(5)).await;
    cluster.wait_for_delivery().await;
    assert_eq!(cluster.metric(C, ended).await, before, "a link ended");
    cluster.restart(C, "TERM").await;
    cluster.judge("two data centres").await;
}

/// The backlog from a partition is delivered to 2,000 clients of one server at once. This does not use the `chat` example, because that
/// also sends each new client the list of all clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_backlog_reaches_every_client_of_a_large_room() {
    let Some(mut cluster) = Workload::of(processes::server(), &[]).await else { return };
    cluster.call("quiet", json!({})).await;
    for _ in 0..LISTENERS / WAVE {
        cluster.connect(B, WAVE).await;
    }
    cluster.call("join", json!({})).await;
    cluster.wait_for_delivery().await;
    cluster.cut_off(B, true);
    cluster.call("say", json!({ "server": A, "count": BACKLOG })).await;
    sleep(Duration::from_secs(2)).await;
    cluster.cut_off(B, false);
    let got = cluster.judge("backlog for a large room").await;
    assert!(got >= u64::from(LISTENERS * BACKLOG), "only {got} messages were delivered");
}

/// The servers, each with a client that sends continuously.
struct Workload {
    /// The program for servers that are started from now on.
    program: &'static Path,
    relay: Arc<Relay>,
    servers: Vec<Server>,
    clients: RpcProcess,
    started: Instant,
}

struct Server {
    process: Process,
    /// The client, status and cluster addresses.
    addrs: [SocketAddr; 3],
}

/// The delivery counts from one server's clients to another's.
#[derive(Deserialize)]
struct Row {
    from: usize,
    to: usize,
    got: u64,
    twice: u64,
    disordered: u64,
    lost: u64,
}

impl Workload {
    /// Returns once every client receives from every other one. The server pairs in `apart` never exchange a packet.
    async fn start(apart: &[(usize, usize)]) -> Option<Self> {
        Self::of(processes::chat(), apart).await
    }

    /// Like [`start`](Self::start), with another program.
    async fn of(program: &'static Path, apart: &[(usize, usize)]) -> Option<Self> {
        let clients = RpcProcess::start("ledger.mjs")?;
        let relay = Relay::start().await;
        apart.iter().for_each(|&(one, other)| relay.cut(one, other, true));
        let mut cluster = Self { program, relay, servers: Vec::new(), clients, started: Instant::now() };
        let free = SocketAddr::new(own_ip(), 0);
        for server in [A, B, C] {
            let started = cluster.spawn(server, [free; 3]).await;
            cluster.servers.push(started);
        }
        cluster.formed().await;
        for server in [A, B, C] {
            cluster.connect(server, 1).await;
        }
        cluster.call("join", json!({})).await;
        cluster.wait_for_delivery().await;
        Some(cluster)
    }

    async fn spawn(&self, server: usize, addrs: [SocketAddr; 3]) -> Server {
        // Each client needs a file descriptor, and many systems default to a limit of 1,024.
        let mut command = Command::new("sh");
        command.args(["-c", r#"ulimit -S -n 4096 2>/dev/null; exec "$0" "$@""#]).arg(self.program);
        command
            .arg("--node")
            .env("ROOMCAST_ID", NAMES[server])
            .env("ROOMCAST_ADVERTISE", self.relay.addr(server));
        for (name, addr) in ["ROOMCAST_HTTP", "ROOMCAST_ADMIN", "ROOMCAST_LISTEN"].into_iter().zip(addrs) {
            command.env(name, addr.to_string());
        }
        command.env("ROOMCAST_SEEDS", [A, B, C].map(|seed| self.relay.addr(seed)).join(","));
        command.env("ROOMCAST_SECRET", "5e".repeat(32)).env("RUST_LOG", "info").env("NO_COLOR", "1");
        let process = Process::spawn(format!("server {}", NAMES[server]), command);
        let ready = process.line("ready ").await;
        let addrs = ["http=", "admin=", "listen="]
            .map(|name| ready.split(' ').find_map(|word| word.strip_prefix(name)).unwrap().parse().unwrap());
        self.relay.servers[server].get_or_init(|| addrs[2]);
        Server { process, addrs }
    }

    /// Waits until the servers are ready and list each other.
    async fn formed(&self) {
        for server in [A, B, C] {
            let end = Instant::now() + DEADLINE;
            while self.get(server, "/readyz").await.0 != 200
                || self.metric(server, "roomcast_members").await < 3
            {
                assert!(Instant::now() < end, "{} does not find the others", NAMES[server]);
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Terminates a server with a signal and restarts it. Meanwhile, a client connects to another server. Returns once a client sends on
    /// the new instance.
    async fn restart(&mut self, server: usize, signal: &str) {
        self.call("ends", json!({ "server": server, "wasKilled": signal == "KILL" })).await;
        self.signal(server, signal).await;
        self.servers[server].process.end().await;
        self.trace(format_args!("{} has ended", NAMES[server]));
        self.connect((server + 1) % NAMES.len(), 1).await;
        self.call("join", json!({})).await;
        self.servers[server] = self.spawn(server, self.servers[server].addrs).await;
        self.formed().await;
        self.trace(format_args!("{} runs again", NAMES[server]));
        self.connect(server, 1).await;
        self.call("join", json!({})).await;
        self.wait_for_delivery().await;
    }

    async fn signal(&self, server: usize, signal: &str) {
        self.servers[server].process.signal(signal).await;
        self.trace(format_args!("{signal} to {}", NAMES[server]));
    }

    /// Starts or ends a partition between a server and its peers. Its clients still reach it.
    fn cut_off(&self, server: usize, is_cut: bool) {
        let others = [A, B, C].into_iter().filter(|other| *other != server);
        others.for_each(|other| self.relay.cut(server, other, is_cut));
        self.trace(format_args!("{} {} cut off", NAMES[server], if is_cut { "is" } else { "is no longer" }));
    }

    async fn connect(&mut self, server: usize, count: u32) {
        let url = format!("http://{}", self.servers[server].addrs[0]);
        self.call("connect", json!({ "server": server, "url": url, "count": count })).await;
    }

    /// Returns once every client has received a message that was sent after this call, from each sender.
    async fn wait_for_delivery(&mut self) {
        let mut apart = vec![(A, B), (A, C), (B, C)];
        apart.retain(|(one, other)| self.relay.is_cut(*one, *other));
        self.call("heard", json!({ "apart": apart })).await;
        self.trace("everyone hears everyone");
    }

    /// Waits until every message has arrived or is reported as lost, and prints the result. Returns the number of deliveries.
    async fn judge(mut self, scenario: &str) -> u64 {
        self.call("quiet", json!({})).await;
        let mut progress = (0, Instant::now());
        loop {
            let rows: Vec<Row> = serde_json::from_value(self.call("ledger", json!({})).await).unwrap();
            let (faults, reported) = self.faults(&rows).await;
            let sum = |value: fn(&Row) -> u64| rows.iter().map(value).sum::<u64>();
            if sum(|row| row.got) > progress.0 {
                progress = (sum(|row| row.got), Instant::now());
            }
            if faults.is_empty() || progress.1.elapsed() > DEADLINE {
                // Not `eprintln`, whose output is shown only for failed tests.
                let _ = writeln!(
                    std::io::stderr(),
                    "at the client: {scenario:<25} got {:>7}, twice {}, out of order {}, lost {}, reported {reported}, after {} s",
                    sum(|row| row.got),
                    sum(|row| row.twice),
                    sum(|row| row.disordered),
                    sum(|row| row.lost),
                    self.started.elapsed().as_secs(),
                );
                assert!(faults.is_empty(), "{scenario}:\n{}", faults.join("\n"));
                let paths = rows.iter().filter(|row| row.got + row.lost > 0).count();
                assert_eq!(paths, NAMES.len() * NAMES.len(), "{scenario}: the pairs of servers with traffic");
                return sum(|row| row.got);
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Describes each violation, and returns how many messages the servers report as lost.
    async fn faults(&self, rows: &[Row]) -> (Vec<String>, u64) {
        let (mut between_servers, mut at_clients) = ([0; 3], [0; 3]);
        for server in [A, B, C] {
            for metric in LOST_BETWEEN_SERVERS {
                between_servers[server] += self.metric(server, metric).await;
            }
            at_clients[server] = self.metric(server, LOST_AT_CLIENTS).await;
        }
        let mut faults = Vec::new();
        for &Row { from, to, got, twice, disordered, lost } in rows {
            let reported = between_servers[from] + at_clients[to];
            let may_be_lost = if self.relay.is_cut(from, to) { reported } else { 0 };
            if twice > 0 || disordered > 0 || lost > may_be_lost {
                faults.push(format!(
                    "from {} to clients of {}: {got} came, {twice} twice, {disordered} out of order, {lost} are lost, and the \
                     servers report {reported}",
                    NAMES[from], NAMES[to]
                ));
            }
        }
        (faults, between_servers.iter().chain(&at_clients).sum())
    }

    /// The sum of all samples whose name and labels begin with `start`.
    async fn metric(&self, server: usize, start: &str) -> u64 {
        let (_, text) = self.get(server, "/metrics").await;
        let lines = text.lines().filter(|line| line.starts_with(start));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    async fn get(&self, server: usize, path: &str) -> (u16, String) {
        get(self.servers[server].addrs[1], path).await
    }

    async fn call(&mut self, op: &str, call: Value) -> Value {
        self.clients.call(op, call).await
    }

    /// Adds a line to the trace that is shown when the test fails.
    fn trace(&self, what: impl Display) {
        eprintln!("{:6.2} s: {what}", self.started.elapsed().as_secs_f64());
    }
}

/// Relays packets between the servers. It has one socket per server, whose address that server advertises.
struct Relay {
    sockets: Vec<UdpSocket>,
    /// The servers' real addresses, once they have started.
    servers: [OnceLock<SocketAddr>; 3],
    cut: [[AtomicBool; 3]; 3],
    /// The latency of each path.
    delay_ms: [[AtomicU64; 3]; 3],
}

impl Relay {
    async fn start() -> Arc<Self> {
        let mut sockets = Vec::new();
        for _ in NAMES {
            sockets.push(UdpSocket::bind((own_ip(), 0)).await.unwrap());
        }
        let relay = Arc::new(Self {
            sockets,
            servers: Default::default(),
            cut: Default::default(),
            delay_ms: Default::default(),
        });
        for to in [A, B, C] {
            tokio::spawn(Arc::clone(&relay).forward(to));
        }
        relay
    }

    async fn forward(self: Arc<Self>, to: usize) {
        let (late, mut next) = mpsc::unbounded_channel::<(Instant, usize, Vec<u8>)>();
        let relay = Arc::clone(&self);
        tokio::spawn(async move {
            while let Some((due, from, packet)) = next.recv().await {
                sleep_until(due).await;
                relay.send(from, to, &packet);
            }
        });
        let mut packet = vec![0; 65_536];
        loop {
            let Ok((len, from)) = self.sockets[to].recv_from(&mut packet).await else { continue };
            let from = self.servers.iter().position(|server| server.get() == Some(&from));
            let Some(from) = from.filter(|from| !self.is_cut(*from, to)) else { continue };
            match self.delay_ms[from][to].load(Ordering::Relaxed) {
                0 => self.send(from, to, &packet[..len]),
                delay_ms => {
                    let due = Instant::now() + Duration::from_millis(delay_ms);
                    let _ = late.send((due, from, packet[..len].to_vec()));
                }
            }
        }
    }

    /// Sends from the sender's relay socket, so that responses pass through the relay, too. Packets are lost if the buffer is full.
    fn send(&self, from: usize, to: usize, packet: &[u8]) {
        if let Some(server) = self.servers[to].get() {
            let _ = self.sockets[from].try_send_to(packet, *server);
        }
    }

    fn addr(&self, server: usize) -> String {
        self.sockets[server].local_addr().unwrap().to_string()
    }

    fn delay(&self, one: usize, other: usize, delay: Duration) {
        for (from, to) in [(one, other), (other, one)] {
            self.delay_ms[from][to].store(delay.as_millis() as u64, Ordering::Relaxed);
        }
    }

    fn cut(&self, one: usize, other: usize, is_cut: bool) {
        self.cut[one][other].store(is_cut, Ordering::Relaxed);
        self.cut[other][one].store(is_cut, Ordering::Relaxed);
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut[from][to].load(Ordering::Relaxed)
    }
}
