//! Session forwarding under faults: official clients behind a round-robin load balancer, while servers are updated, killed and frozen.
//!
//! The clients connect, join, send, and reconnect automatically; they keep a ledger of their deliveries (`js/roaming.mjs`).
//! `ROOMCAST_CLIENTS=1000` runs more clients than CI does.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use support::prepare;
use support::release;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep};

use crate::balancer::Balancer;
use crate::processes::{self, DEADLINE, RpcProcess, Server, get};
use crate::replay_faults::ONE_AT_A_TIME;

/// A server in Node.js that these clients can use.
const NODE_JS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/nodejs/tests/roaming-server.mjs");
const CLIENTS: usize = 60;
/// How many clients connect concurrently.
const WAVE: usize = 200;
/// Clients that connect to a server without the balancer.
const DIRECT: usize = 10;
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_reconnect_while_servers_are_killed_frozen_and_updated() {
    reconnect_during_faults([processes::chat(); 3], "Rust").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_of_node_js_servers_reconnect_too() {
    if prepare::npm_package().is_some() {
        reconnect_during_faults([Path::new(NODE_JS); 3], "Node.js").await;
        reconnect_during_faults(
            [Path::new(NODE_JS), processes::chat(), Path::new(NODE_JS)],
            "Rust and Node.js",
        )
        .await;
    }
}

/// The last server is the one that drains, so each version takes that place once.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn servers_of_the_newest_release_and_today_forward_to_each_other_in_both_languages() {
    let Some(released) = release::build() else { return };
    let Some(_) = prepare::npm_package() else { return };
    let old_rust = &*released.chat;
    let old_js = released.package.join("tests/roaming-server.mjs");
    reconnect_during_faults([old_rust, &old_js, processes::chat()], "mostly released").await;
    reconnect_during_faults([processes::chat(), Path::new(NODE_JS), old_rust], "one released").await;
}

/// One server is killed, and another is frozen and then updated. Their clients reconnect, and the clients of other servers are unaffected.
async fn reconnect_during_faults(programs: [&Path; 3], scenario: &str) {
    let Some(mut cluster) = Roaming::start(programs).await else { return };
    let direct = format!("http://{}", cluster.servers[A].http);
    cluster.clients.call("connect", json!({ "url": direct, "count": DIRECT })).await;
    cluster.all_sending(cluster.all + DIRECT).await;

    let id = cluster.session_beside_clients(B).await;
    cluster.restart(programs[B], B, "KILL").await;
    cluster.clients.call("killed", json!({ "id": id })).await;
    cluster.all_have_left(&id).await;
    cluster.all_sending(cluster.all + DIRECT).await;

    let id = cluster.session_beside_clients(C).await;
    cluster.servers[C].process.signal("STOP").await;
    // The time that a real balancer's health check would need to detect the stall.
    sleep(Duration::from_secs(1)).await;
    cluster.balancer.set_servers([A, B].map(|server| cluster.servers[server].http));
    cluster.all_have_left(&id).await;
    cluster.servers[C].process.signal("CONT").await;
    cluster.all_sending(cluster.all + DIRECT).await;
    cluster.balancer.set_servers([A, B, C].map(|server| cluster.servers[server].http));
    Server::linked(&cluster.servers).await;

    cluster.restart(programs[C], C, "TERM").await;
    cluster.all_sending(cluster.all + DIRECT).await;

    assert_eq!(cluster.count(json!({ "url": direct })).await.ever, DIRECT, "no other client is disturbed");
    cluster.judge(scenario).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn forwarded_clients_lose_nothing_in_a_rolling_update_from_the_newest_release_and_back() {
    let Some(released) = release::build() else { return };
    let Some(_) = prepare::npm_package() else { return };
    let old_rust = &*released.chat;
    let old_js = released.package.join("tests/roaming-server.mjs");
    update_and_roll_back(old_rust, processes::chat(), "Rust update").await;
    update_and_roll_back(&old_js, Path::new(NODE_JS), "Node.js update").await;
}

/// Each version drains while it forwards clients to the other, and while it owns sessions that the other forwards.
#[cfg(unix)]
async fn update_and_roll_back(old: &Path, new: &Path, scenario: &str) {
    let Some(mut cluster) = Roaming::start([old; 3]).await else { return };
    assert!(cluster.forwarded_requests().await > 0, "no request is forwarded");
    for program in [new, old] {
        for server in [A, B, C] {
            cluster.restart(program, server, "TERM").await;
            cluster.all_sending(cluster.all).await;
        }
    }
    cluster.judge(scenario).await;
}

/// The servers, and clients that send continuously through a load balancer.
struct Roaming {
    servers: [Server; 3],
    balancer: Balancer,
    clients: RpcProcess,
    /// The number of clients behind the balancer.
    all: usize,
    started: Instant,
    _turn: MutexGuard<'static, ()>,
}

/// See `count` in `js/roaming.mjs`.
#[derive(Deserialize)]
struct Count {
    talk: usize,
    there: usize,
    ever: usize,
}

/// The delivery counts, summed over all clients.
#[derive(Debug, Deserialize)]
struct Ledger {
    got: u64,
    twice: u64,
    disordered: u64,
    lost: u64,
}

impl Roaming {
    /// Returns when all clients have joined their rooms.
    async fn start(programs: [&Path; 3]) -> Option<Self> {
        let turn = ONE_AT_A_TIME.lock().await;
        let (started, clients) = (Instant::now(), RpcProcess::start("roaming.mjs")?);
        let servers = Server::cluster_of(programs, &[]).await;
        let balancer = Balancer::start(servers.iter().map(|server| server.http).collect()).await;
        let url = format!("http://{}", balancer.addr);
        let all = support::variable("ROOMCAST_CLIENTS").map_or(CLIENTS, |number| number.parse().unwrap());
        let mut cluster = Self { servers, balancer, clients, all, started, _turn: turn };
        for connected in (0..all).step_by(WAVE) {
            let count = WAVE.min(all - connected);
            cluster.clients.call("connect", json!({ "url": url, "count": count })).await;
            cluster.all_sending(connected + count).await;
        }
        Some(cluster)
    }

    /// Terminates a server with a signal, and replaces it with `program`.
    async fn restart(&mut self, program: &Path, server: usize, signal: &str) {
        self.servers[server].process.signal(signal).await;
        self.servers[server].process.end().await;
        self.trace(format_args!("{signal} has ended server {server}"));
        let Server { http, admin, listen, .. } = self.servers[server];
        let (id, addrs) = (["a", "b", "c"][server], [http, admin, listen]);
        let seeds = [("ROOMCAST_SEEDS", Server::seeds(&self.servers))];
        self.servers[server] = Server::of(program, id, addrs, seeds).await;
        Server::linked(&self.servers).await;
        self.trace("another one runs in its place");
    }

    /// Opens a session on a server, and returns its id. The server must have clients, or its failure would prove nothing.
    async fn session_beside_clients(&mut self, server: usize) -> String {
        let (_, opened) = get(self.servers[server].http, "/socket.io/?EIO=4&transport=polling").await;
        let id = opened.split('"').nth(3).unwrap().to_owned();
        assert!(self.count(json!({ "id": id })).await.there > 0, "server {server} has no client");
        id
    }

    async fn count(&mut self, what: Value) -> Count {
        serde_json::from_value(self.clients.call("count", what).await).unwrap()
    }

    /// Waits until `all` clients are sending in their rooms. The deadline is extended whenever their number grows.
    async fn all_sending(&mut self, all: usize) {
        let (mut most, mut end) = (0, Instant::now() + DEADLINE);
        while most < all {
            let talk = self.count(json!({})).await.talk;
            if talk > most {
                (most, end) = (talk, Instant::now() + DEADLINE);
            }
            assert!(Instant::now() < end, "of {all} clients {talk} talk");
            sleep(Duration::from_millis(50)).await;
        }
        self.trace("all clients talk");
    }

    /// Waits until the clients of an unresponsive server have noticed. `id` is any session id of that server.
    async fn all_have_left(&mut self, id: &str) {
        let end = Instant::now() + DEADLINE;
        while self.count(json!({ "id": id })).await.there > 0 {
            assert!(
                Instant::now() < end,
                "not within {DEADLINE:?}: clients notice that their server does not answer"
            );
            sleep(Duration::from_millis(50)).await;
        }
        self.trace("its clients have left");
    }

    /// How many requests the servers have forwarded.
    async fn forwarded_requests(&self) -> usize {
        let mut sum = 0;
        for server in &self.servers {
            let metrics = get(server.admin, "/metrics").await.1;
            let count = metrics.lines().find_map(|line| line.strip_prefix("roomcast_detours_total "));
            sum += count.unwrap().parse::<usize>().unwrap();
        }
        sum
    }

    /// Adds a line to the trace that is shown when the test fails.
    fn trace(&self, what: impl Display) {
        eprintln!("{:6.2} s: {what}", self.started.elapsed().as_secs_f64());
    }

    /// Waits until everything has arrived, and prints the result.
    async fn judge(mut self, scenario: &str) {
        self.clients.call("quiet", json!({})).await;
        let end = Instant::now() + DEADLINE;
        loop {
            let ledger = self.clients.call("ledger", json!({})).await;
            let ledger: Ledger = serde_json::from_value(ledger).unwrap();
            let Ledger { got, twice, disordered, lost } = ledger;
            if twice + disordered + lost == 0 || Instant::now() > end {
                // Not `eprintln`, whose output is shown only for failed tests.
                let _ = writeln!(
                    std::io::stderr(),
                    "behind a balancer: {scenario:<18} got {got:>7}, twice {twice}, out of order {disordered}, lost {lost}, after {} s",
                    self.started.elapsed().as_secs()
                );
                assert_eq!(twice + disordered + lost, 0);
                // Each client has received at least one of its own messages.
                assert!(got >= self.all.max(1) as u64, "only {got} messages were delivered");
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}
