//! Replay under faults: official clients are disconnected, while Rust, Node.js and Python servers are killed, shut down and frozen. No
//! client may miss a message.
//!
//! `ROOMCAST_CLIENTS=1000` runs more clients than CI does, and `ROOMCAST_SEED` reproduces a run.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
#[cfg(unix)]
use support::release;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::processes::{self, DEADLINE, RpcProcess, Server, until};

const CLIENTS: usize = 24;
const ROOMS: usize = 3;
const IDS: [&str; 3] = ["a", "b", "c"];
/// The interval between a server's messages, for each client. The servers do not wait for the clients, so the rate must leave a slow machine
/// with spare CPU time: once the servers are 15 s behind, clients rightly get the verdict `lost`.
const PAUSE_US: usize = 1600;
/// The same with Python servers, which need several times the CPU time for a delivery.
#[cfg(unix)]
const PYTHON_PAUSE_US: usize = 3 * PAUSE_US;

/// With several tests under constant traffic at the same time, the clients fall behind the senders.
pub(crate) static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// After this many further messages from a server, its next one is certainly emitted after all clients have joined.
const SETTLED: usize = 10;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ledger {
    expected: u64,
    /// The expected deliveries, by server incarnation.
    expected_from: BTreeMap<String, usize>,
    missed: u64,
    /// The missed messages that later ones have passed, in rooms without an incomplete verdict. A slow machine does not explain these.
    unreported: u64,
    twice: u64,
    disordered: u64,
    own: u64,
    broken: u64,
    returns: usize,
    /// The clients that have returned at least once.
    returned: usize,
    incomplete: usize,
    reasons: Vec<String>,
    wait_ms: [u64; 3],
    missed_from: Vec<String>,
}

/// The second server is in Node.js.
fn programs() -> [&'static Path; 3] {
    let node_js = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/nodejs/tests/returns-server.mjs");
    [processes::returns(), Path::new(node_js), processes::returns()]
}

/// It uses asyncio as the first server, threads as the second, and gevent as the third.
#[cfg(unix)]
fn python_server() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../src/python/tests/apps/returns.py"))
}

/// Three servers, and clients behind a proxy.
struct ReplayCluster {
    programs: [PathBuf; 3],
    servers: [Server; 3],
    clients: RpcProcess,
    all: usize,
    is_alone: bool,
    variables: Vec<(&'static str, String)>,
    /// The last message to each room from each server before the ledger began.
    baseline: BTreeMap<String, u64>,
    /// The last message to each room that clients must get from each server that has ended.
    said: BTreeMap<String, u64>,
    /// The names of the server incarnations that have ended.
    ended: Vec<String>,
    began: Instant,
    _turn: MutexGuard<'static, ()>,
}

impl ReplayCluster {
    async fn start(is_alone: bool, parser: &str) -> Option<Self> {
        Self::of(programs(), &[Path::new(processes::PACKAGE)], is_alone, parser).await
    }

    /// Like [`start`](Self::start), with other programs, and with pages that use the `keepUp` of these npm packages.
    async fn of(programs: [&Path; 3], packages: &[&Path], is_alone: bool, parser: &str) -> Option<Self> {
        Self::launch(programs, packages, is_alone, parser, PAUSE_US, Vec::new()).await
    }

    /// Like [`start`](Self::start), with programs that may be the [`python_server`].
    #[cfg(unix)]
    async fn with_python(programs: [&Path; 3]) -> Option<Self> {
        let python = support::prepare::python()?;
        // The script starts the first `python3` in the path.
        let path = format!("{}:{}", python.parent().unwrap().display(), std::env::var("PATH").unwrap());
        let packages = [Path::new(processes::PACKAGE)];
        Self::launch(programs, &packages, false, "json", PYTHON_PAUSE_US, vec![("PATH", path)]).await
    }

    async fn launch(
        programs: [&Path; 3],
        packages: &[&Path],
        is_alone: bool,
        parser: &str,
        pause_us: usize,
        mut variables: Vec<(&'static str, String)>,
    ) -> Option<Self> {
        support::prepare::npm_package()?;
        let turn = ONE_AT_A_TIME.lock().await;
        let mut clients = RpcProcess::start("returning.mjs")?;
        let all = support::variable("ROOMCAST_CLIENTS").map_or(CLIENTS, |number| number.parse().unwrap());
        let rooms = if is_alone { all } else { ROOMS };
        variables.extend([
            ("ROOMS", rooms.to_string()),
            ("PAUSE_US", (pause_us * all).to_string()),
            ("PARSER", parser.into()),
        ]);
        let given: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let servers = Server::cluster_of(programs, &given).await;
        let programs = programs.map(Path::to_owned);
        clients.call("servers", json!({ "list": addrs(&servers, None) })).await;
        let mut cluster = Self {
            programs,
            servers,
            clients,
            all,
            is_alone,
            variables,
            baseline: BTreeMap::new(),
            said: BTreeMap::new(),
            ended: Vec::new(),
            began: Instant::now(),
            _turn: turn,
        };
        for connected in (0..all).step_by(100) {
            let count = (all - connected).min(100);
            let call = json!({ "count": count, "rooms": ROOMS, "isAlone": is_alone, "parser": parser, "packages": packages });
            cluster.clients.call("connect", call).await;
            cluster.all_joined(connected + count).await;
        }
        // On a busy machine, a server may print a message long after it has emitted it, and the last clients have joined in between.
        for server in &cluster.servers {
            let before = server.process.lines_from(0).len();
            until("each server has said more", || server.process.lines_from(before).len() >= SETTLED).await;
        }
        let said: BTreeMap<_, _> = (0..3).flat_map(|server| cluster.emitted(server)).collect();
        let baseline = cluster.clients.call("begin", json!({ "said": said })).await;
        cluster.baseline = serde_json::from_value(baseline).unwrap();
        if !is_alone {
            // Each client broadcasts to the others in its room. No replay may return that message to its sender.
            cluster.clients.call("speak", json!({})).await;
            cluster.all_have("heard", all).await;
        }
        Some(cluster)
    }

    /// Waits until `rejoin` has returned for all clients.
    async fn all_joined(&mut self, all: usize) {
        self.all_have("joined", all).await;
    }

    /// Waits until all pages have their verdicts, too.
    async fn all_decided(&mut self) {
        self.all_have("decided", self.all).await;
    }

    async fn all_have(&mut self, what: &str, all: usize) {
        let end = Instant::now() + DEADLINE;
        while self.clients.call(what, json!({})).await != json!(all) {
            assert!(Instant::now() < end, "not within {DEADLINE:?}: {all} clients have {what}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn cut(&mut self) {
        self.clients.call("cut", json!({})).await;
    }

    /// Sends new connections to the other servers.
    async fn without(&mut self, server: Option<usize>) {
        let list = addrs(&self.servers, server);
        self.clients.call("servers", json!({ "list": list })).await;
    }

    /// Cuts off all clients, and waits until they have rejoined their rooms on this server.
    async fn move_to(&mut self, server: usize) {
        let before = self.returns().await;
        self.clients.call("servers", json!({ "list": [self.servers[server].http] })).await;
        self.cut().await;
        let end = Instant::now() + DEADLINE;
        while self.returns().await < before + self.all {
            assert!(Instant::now() < end, "not within {DEADLINE:?}: all clients are on server {server}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// How often clients have reconnected and rejoined their rooms.
    async fn returns(&mut self) -> usize {
        let ledger = self.clients.call("ledger", json!({ "until": {} })).await;
        serde_json::from_value::<Ledger>(ledger).unwrap().returns
    }

    /// Terminates a server with a signal, and restarts it.
    async fn restart(&mut self, server: usize, signal: &str) {
        self.has_traffic(server).await;
        self.ended.push(self.name(server));
        if self.is_alone {
            // The proxy refuses the clients while the server keeps emitting, so that none has received its last messages.
            self.clients.call("servers", json!({ "list": [] })).await;
            self.cut().await;
            sleep(Duration::from_millis(100)).await;
        } else {
            self.without(Some(server)).await;
        }
        let sent = if signal == "KILL" { Some(self.sent(server).await) } else { None };
        self.servers[server].process.signal(signal).await;
        self.servers[server].process.end().await;
        self.without(Some(server)).await;
        self.said.extend(sent.unwrap_or_else(|| self.emitted(server)));
        // The length of the outage.
        sleep(Duration::from_secs(1)).await;
        let Server { http, admin, listen, .. } = self.servers[server];
        let seeds = ("ROOMCAST_SEEDS", Server::seeds(&self.servers));
        let variables = self.variables.clone().into_iter().chain([seeds]);
        self.servers[server] =
            Server::of(&self.programs[server], IDS[server], [http, admin, listen], variables).await;
        Server::linked(&self.servers).await;
        self.without(None).await;
        self.all_decided().await;
    }

    /// The name of a server's incarnation in its messages.
    fn name(&self, server: usize) -> String {
        format!("{}:{}", IDS[server], self.servers[server].process.id())
    }

    /// The room and the sender of a server's broadcasts to all clients.
    fn to_all(&self, server: usize) -> String {
        format!("all {}", self.name(server))
    }

    /// The number of a server's last message to each room.
    fn emitted(&self, server: usize) -> BTreeMap<String, u64> {
        self.servers[server].process.lines_from(0).iter().filter_map(|line| message(line)).collect()
    }

    /// Waits until a server has emitted a message that the ledger expects at every client.
    async fn has_traffic(&self, server: usize) {
        let to_all = self.to_all(server);
        let is_expected = || self.emitted(server).get(&to_all) > self.baseline.get(&to_all);
        until(format!("{} broadcasts to all clients", IDS[server]), is_expected).await;
    }

    /// Like [`emitted`](Self::emitted), but only for messages that have provably left the server, and so must survive its crash. Links
    /// keep the order of messages, so this waits until a new broadcast has reached both peers, and returns the messages up to that one.
    async fn sent(&mut self, server: usize) -> BTreeMap<String, u64> {
        let to_all = self.to_all(server);
        let peers = addrs(&self.servers, Some(server));
        let call = json!({ "peers": peers, "key": to_all, "after": self.emitted(server)[&to_all] });
        let number = self.clients.call("witness", call).await.as_u64().unwrap();
        until("the server has printed that broadcast", || self.emitted(server)[&to_all] >= number).await;
        let last = (to_all, number);
        let lines = self.servers[server].process.lines_from(0);
        let earlier = lines.iter().filter_map(|line| message(line)).take_while(|message| *message != last);
        earlier.chain([last.clone()]).collect()
    }

    /// Waits until every emitted message has arrived, and prints the result. Every scenario disconnects each client at least once.
    async fn judge(mut self, scenario: &str) {
        self.all_decided().await;
        let mut until = self.said.clone();
        let mut senders = self.ended.clone();
        for server in 0..3 {
            self.has_traffic(server).await;
            until.extend(self.emitted(server));
            senders.push(self.name(server));
        }
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            let ledger: Value = self.clients.call("ledger", json!({ "until": until })).await;
            let ledger: Ledger = serde_json::from_value(ledger).unwrap();
            let Ledger { expected, missed, unreported, twice, disordered, own, broken, .. } = ledger;
            let faults = missed + twice + disordered + own + broken;
            if (faults == 0 && ledger.returned == self.all) || Instant::now() > end {
                let (returns, seconds) = (ledger.returns, self.began.elapsed().as_secs());
                let _ = writeln!(
                    std::io::stderr(),
                    "clients come back: {scenario:<10} {returns:>6} returns, missed {missed} of {expected}, unreported {unreported}, twice {twice}, \
                     out of order {disordered}, own {own}, broken {broken}, incomplete {} {:?}, waited {:?} ms, after {seconds} s",
                    ledger.incomplete,
                    ledger.reasons,
                    ledger.wait_ms
                );
                assert_eq!(faults, 0, "{:?}", ledger.missed_from);
                assert_eq!(ledger.incomplete, 0, "nobody has to reload");
                assert!(expected > 0, "no message was expected");
                assert_eq!(ledger.returned, self.all, "the clients that have returned");
                for sender in &senders {
                    let expected = ledger.expected_from.get(sender).copied().unwrap_or(0);
                    assert!(expected >= self.all, "only {expected} deliveries were expected from {sender}");
                }
                return;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Parses a line that a server prints after an emit: the room with the sender, and the number.
fn message(line: &str) -> Option<(String, u64)> {
    let (to, number) = line.strip_prefix("said ")?.rsplit_once(' ')?;
    Some((to.to_owned(), number.parse().unwrap()))
}

fn addrs(servers: &[Server], but: Option<usize>) -> Vec<String> {
    let others = servers.iter().enumerate().filter(|(index, _)| Some(*index) != but);
    others.map(|(_, server)| server.http.to_string()).collect()
}

fn seed() -> u64 {
    let seed = support::variable("ROOMCAST_SEED")
        .map_or_else(|| u64::from(std::process::id()), |seed| seed.parse().unwrap());
    eprintln!("ROOMCAST_SEED={seed} repeats this");
    seed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_that_are_cut_off_miss_nothing() {
    for parser in ["json", "msgpack"] {
        let Some(mut cluster) = ReplayCluster::start(false, parser).await else { return };
        for pause in [700, 1500, 300, 2000] {
            cluster.cut().await;
            sleep(Duration::from_millis(pause)).await;
        }
        cluster.clients.call("storm", json!({ "seed": seed(), "ms": 4000 })).await;
        cluster.judge(&format!("cuts, {parser}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_servers_that_are_killed_and_ended_miss_nothing() {
    let Some(mut cluster) = ReplayCluster::start(false, "json").await else { return };
    cluster.restart(0, "KILL").await;
    cluster.restart(1, "TERM").await;
    cluster.restart(2, "KILL").await;
    cluster.judge("kill, term").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_of_a_stalled_server_miss_nothing() {
    let Some(mut cluster) = ReplayCluster::start(false, "json").await else { return };
    for server in 0..2 {
        cluster.servers[server].process.signal("STOP").await;
        cluster.without(Some(server)).await;
        sleep(Duration::from_millis(300)).await;
        cluster.cut().await;
        // `rejoin` returns without the server.
        cluster.all_joined(cluster.all).await;
        // The rest of the stall.
        sleep(Duration::from_secs(3)).await;
        cluster.servers[server].process.signal("CONT").await;
        cluster.without(None).await;
        sleep(Duration::from_secs(1)).await;
        // A stall takes the links down. Unless they are restored first, the two stalls together can separate these servers for longer than
        // the resume window.
        Server::linked(&cluster.servers).await;
        cluster.all_decided().await;
    }
    cluster.judge("stall").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_client_alone_in_its_room_misses_nothing_of_a_killed_server() {
    let Some(mut cluster) = ReplayCluster::start(true, "json").await else { return };
    cluster.restart(0, "KILL").await;
    // A gap survives a crash only if the page has a position from after the previous end.
    cluster.move_to(1).await;
    cluster.all_decided().await;
    cluster.restart(1, "KILL").await;
    cluster.judge("alone").await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_of_python_servers_miss_nothing() {
    let Some(mut cluster) = ReplayCluster::with_python([python_server(); 3]).await else { return };
    // Each server has all clients when it ends.
    for (server, signal) in [(2, "TERM"), (1, "KILL"), (0, "TERM")] {
        cluster.move_to(server).await;
        cluster.all_decided().await;
        cluster.restart(server, signal).await;
    }
    cluster.judge("Python").await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_that_move_between_python_node_js_and_rust_miss_nothing() {
    let [rust, node_js, _] = programs();
    let Some(mut cluster) = ReplayCluster::with_python([python_server(), node_js, rust]).await else {
        return;
    };
    for server in [0, 1, 2, 0] {
        cluster.move_to(server).await;
    }
    cluster.all_decided().await;
    cluster.restart(0, "KILL").await;
    // Python takes the place of Node.js, and then gives it back.
    for program in [python_server(), node_js] {
        cluster.programs[1] = program.to_owned();
        cluster.move_to(1).await;
        cluster.all_decided().await;
        cluster.restart(1, "TERM").await;
    }
    cluster.judge("languages").await;
}

/// Half of the pages have the release's `keepUp`. They move in both directions between today's server and the release's servers in Rust and
/// Node.js. Then these are replaced, and finally all servers are rolled back.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn pages_of_the_newest_release_and_today_miss_nothing_in_a_rolling_update_and_back() {
    let Some(released) = release::build() else { return };
    let old_rust = &*released.returns;
    let old_package = &released.package;
    let old_js = old_package.join("tests/returns-server.mjs");
    let mixed = [processes::returns(), old_rust, &old_js];
    let packages = [Path::new(processes::PACKAGE), old_package];
    let Some(mut cluster) = ReplayCluster::of(mixed, &packages, false, "json").await else { return };
    for server in [0, 1, 0, 2, 0, 1] {
        cluster.move_to(server).await;
    }
    cluster.programs = programs().map(Path::to_owned);
    cluster.restart(1, "TERM").await;
    cluster.move_to(2).await;
    cluster.restart(2, "TERM").await;
    cluster.move_to(1).await;
    cluster.programs = [old_rust, &old_js, old_rust].map(Path::to_owned);
    // Each server has all clients when it is replaced.
    for (server, next) in [(1, 2), (2, 0), (0, 1)] {
        cluster.restart(server, "TERM").await;
        cluster.move_to(next).await;
    }
    cluster.judge("update").await;
}

/// A client could claim an empty cursor in order to request old messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_cannot_replay_messages_from_before_its_join() {
    let Some(mut cluster) = ReplayCluster::start(false, "json").await else { return };
    // Lets the servers build up a history.
    sleep(Duration::from_secs(1)).await;
    let old = cluster.clients.call("spy", json!({})).await;
    // Without tickets, with forged ones, with those of other rooms, with new ones, and with those of a client that was there.
    assert_eq!(old, json!([false, false, false, false, true]), "who got messages from before");
}
