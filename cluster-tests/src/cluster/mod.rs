//! A test cluster with fault injection: it disturbs the network, and freezes, kills and restarts servers. Every action is recorded in the
//! history, which is printed as a trace when a test fails.

mod application;
mod finish;
mod hosts;
mod postmortem;
mod scenario;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::ops::Range;
use std::panic::Location;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use roomcast::Node;
use serde::Serialize;
use serde_json::Value;

pub use self::postmortem::{Failure, Postmortem};
use crate::agent::Ask;
use crate::backend::{Backend, Configure};
use crate::checker::{self, Violation};
use crate::history::{Entry, InstanceId, What, format_trace};
use crate::local::{Local, Program};
use crate::network::Rule;
use crate::socketio::reconnecting::Addresses;
use crate::socketio::{Client, DEFAULT_PATH};

/// The polling interval of conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for all servers to link, also after faults.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(40);
/// If this environment variable is set, a failed test also prints every message.
const HISTORY: &str = "HISTORY";
/// The size of each message, in bytes.
const MESSAGE_BYTES: usize = 100;

/// The settings of a [`Cluster`].
pub struct Setup {
    /// The number of servers. Default is 3.
    pub servers: usize,
    /// The seed for random faults and network behaviour. Default is 1.
    pub seed: u64,
    /// Adjusts the configuration of every server. By default, nothing is changed.
    pub configure: Configure,
    /// Whether any loss fails the test, even a reported one. Default is false.
    pub lossless: bool,
    /// The command that reproduces the test. It is printed on failure.
    pub repeat: String,
}

impl Default for Setup {
    fn default() -> Self {
        Self { servers: 3, seed: 1, configure: |_| {}, lossless: false, repeat: "run the same test".into() }
    }
}

/// A running test cluster. Its servers have the indices 0, 1 and so on, and the node ids `s0`, `s1` and so on.
///
/// * Time: [`sleep`](Self::sleep), [`eventually`](Self::eventually), [`converged`](Self::converged), [`now`](Self::now).
/// * Network: [`partition`](Self::partition), [`isolate`](Self::isolate), [`delay`](Self::delay), [`disturb`](Self::disturb),
///   [`heal`](Self::heal).
/// * Servers: [`freeze`](Self::freeze), [`thaw`](Self::thaw), [`kill`](Self::kill), [`restart`](Self::restart),
///   [`shut_down`](Self::shut_down), [`readdress`](Self::readdress).
/// * Hosts: [`start_on_hosts`](Self::start_on_hosts), [`servers_on`](Self::servers_on), [`power_off`](Self::power_off).
/// * Clients: [`browser`](Self::browser), [`browser_with`](Self::browser_with), [`client`](Self::client), [`client_with`](Self::client_with).
pub struct Cluster {
    backend: Box<dyn Backend>,
    setup: Setup,
    random: StdRng,
    servers: Vec<Server>,
    /// The host of each server. Empty if the test names none.
    hosts: Vec<String>,
    addresses: Addresses,
    socketio_path: String,
    /// The disturbed paths, each as sender and receiver.
    disturbed: BTreeSet<(usize, usize)>,
    history: Vec<Entry>,
    /// The highest message number that each instance has received from each other instance.
    newest: HashMap<(InstanceId, InstanceId), u64>,
    /// Maps each instance that raised its incarnation to its new identity.
    became: HashMap<InstanceId, InstanceId>,
    /// The findings of the check at the end of a scenario.
    violations: Vec<Violation>,
    /// Receives the history if the cluster is dropped by a panic.
    postmortem: Postmortem,
}

/// The state that the test has put a server in.
#[derive(Debug, Clone, Default)]
struct Server {
    is_running: bool,
    is_frozen: bool,
    rooms: BTreeSet<String>,
    /// When its client joined the lobby.
    in_lobby_since: Duration,
    traffic: Option<Ask>,
    /// Whether the server watches the presence of [`WATCHED`](crate::agent::WATCHED).
    watches: bool,
}

impl Cluster {
    /// Starts `servers` instances of your server in this process, on loopback, and waits until they form one cluster. `serve` is called for
    /// each server start, with the server's node. It must spawn the server on the current runtime, and return the address on which it
    /// accepts clients.
    ///
    /// # Panics
    /// If `serve` panics or does not return within 40 s, or if the servers do not form one cluster.
    pub async fn start<R: Future<Output = SocketAddr> + Send + 'static>(
        servers: usize,
        serve: impl FnOnce(Node) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::start_with(Setup { servers, ..Setup::default() }, serve).await
    }

    /// Like [`start`](Self::start), with other settings.
    #[doc(hidden)]
    pub async fn start_with<R: Future<Output = SocketAddr> + Send + 'static>(
        setup: Setup,
        serve: impl FnOnce(Node) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::local(setup, Vec::new(), Program::spawning(serve)).await
    }

    async fn local(setup: Setup, hosts: Vec<String>, program: Program) -> Self {
        // Servers and clients need file descriptors, and the default limit on macOS is 256 for the whole test binary.
        roomcast::raise_file_limit();
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        let setup = Setup { repeat: format!("cargo test {test}"), ..setup };
        let local = Local::new(setup.servers, setup.configure, program);
        let addresses = local.addresses.clone();
        let mut cluster = Self::new(setup, Box::new(local));
        cluster.addresses = addresses;
        cluster.place(hosts);
        cluster.begin().await;
        cluster
    }

    fn new(setup: Setup, backend: Box<dyn Backend>) -> Self {
        Self {
            backend,
            random: StdRng::seed_from_u64(setup.seed),
            servers: vec![Server::default(); setup.servers],
            hosts: Vec::new(),
            addresses: Addresses::default(),
            socketio_path: DEFAULT_PATH.to_owned(),
            disturbed: BTreeSet::new(),
            history: Vec::new(),
            newest: HashMap::new(),
            became: HashMap::new(),
            violations: Vec::new(),
            postmortem: Postmortem::default(),
            setup,
        }
    }

    async fn begin(&mut self) {
        for server in self.servers() {
            self.start_server(server).await;
        }
        self.converged().await;
    }

    /// The number of servers, including stopped ones.
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    /// Whether the cluster has no servers.
    pub fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// The indices of all servers.
    pub fn servers(&self) -> Range<usize> {
        0..self.len()
    }

    /// The time since the start of the cluster.
    pub fn now(&self) -> Duration {
        self.backend.now()
    }

    /// Waits for `time` while the servers keep running.
    pub async fn sleep(&mut self, time: Duration) {
        match self.backend.simulation() {
            Some(simulation) => simulation.run(time),
            None => tokio::time::sleep(time).await,
        }
        self.collect_entries();
    }

    /// Polls a condition until it returns `Ok`. Returns how long that took.
    ///
    /// # Panics
    /// If the condition still fails after `within`. The message contains the caller's location and the condition's last error.
    #[track_caller]
    pub fn eventually(
        &mut self,
        within: Duration,
        mut condition: impl FnMut(&mut Self) -> Result<(), String>,
    ) -> impl Future<Output = Duration> {
        let (caller, begin) = (Location::caller(), self.now());
        async move {
            while let Err(missing) = condition(self) {
                assert!(self.now() - begin < within, "{caller}: not within {within:?}: {missing}");
                self.sleep(POLL_INTERVAL).await;
            }
            self.now() - begin
        }
    }

    /// Waits until membership has converged: each running server lists exactly the running servers as live, and has a link to each of them.
    /// Returns how long that took.
    ///
    /// # Panics
    /// If this takes longer than 40 s. The message says which members or links are wrong.
    #[track_caller]
    pub fn converged(&mut self) -> impl Future<Output = Duration> {
        self.converged_within(CONVERGE_TIMEOUT)
    }

    /// Like [`converged`](Self::converged), with a custom timeout.
    ///
    /// # Panics
    /// If this takes longer than `within`. The message says which members or links are wrong.
    #[track_caller]
    pub fn converged_within(&mut self, within: Duration) -> impl Future<Output = Duration> {
        self.eventually(within, |cluster| {
            let lists: Vec<_> = cluster.running().map(|server| cluster.members(server)).collect();
            let instances: Vec<InstanceId> = lists.iter().map(|list| list[0].run).collect();
            let wrong =
                lists.iter().flat_map(|list| checker::membership(&instances, list)).collect::<Vec<_>>();
            if wrong.is_empty() { Ok(()) } else { Err(format!("one cluster:\n{}", wrong.join("\n"))) }
        })
    }

    /// Partitions the network: drops all packets between the servers in `one` and the servers in `other`, until [`heal`](Self::heal).
    /// This replaces the earlier rules of these paths.
    ///
    /// # Panics
    /// If a server index is out of range.
    #[track_caller]
    pub fn partition(
        &mut self,
        one: impl AsRef<[usize]>,
        other: impl AsRef<[usize]>,
    ) -> impl Future<Output = ()> {
        self.between(one, other, Rule::cut())
    }

    /// Drops all packets from and to a server.
    ///
    /// # Panics
    /// If the server index is out of range.
    #[track_caller]
    pub fn isolate(&mut self, server: usize) -> impl Future<Output = ()> {
        let others: Vec<_> = self.servers().collect();
        self.partition([server], others)
    }

    /// Delays all packets between the servers in `one` and the servers in `other` by `time`, in each direction. This replaces the earlier
    /// rules of these paths.
    ///
    /// # Panics
    /// If a server index is out of range.
    #[track_caller]
    pub fn delay(
        &mut self,
        one: impl AsRef<[usize]>,
        other: impl AsRef<[usize]>,
        time: Duration,
    ) -> impl Future<Output = ()> {
        self.between(one, other, Rule { delay: time..time, ..Rule::default() })
    }

    /// Applies a rule to the packets from one server to another, replacing that path's earlier rule. The opposite direction is not
    /// affected.
    ///
    /// # Panics
    /// If a server index is out of range.
    #[track_caller]
    pub fn disturb(&mut self, from: usize, to: usize, rule: Rule) -> impl Future<Output = ()> {
        self.check(&[from, to]);
        async move {
            self.note(format!("from s{from} to s{to}: {rule:?}"));
            self.rule(from, to, &rule);
        }
    }

    /// Removes all network faults: partitions, delays and rules.
    pub async fn heal(&mut self) {
        self.note("the network is healed");
        for (from, to) in std::mem::take(&mut self.disturbed) {
            self.backend.rule(from, to, &Rule::default());
        }
    }

    /// Stalls a server until [`thaw`](Self::thaw), like SIGSTOP.
    #[doc(alias = "stall", alias = "pause")]
    pub async fn freeze(&mut self, server: usize) {
        self.note(format!("s{server} is frozen"));
        self.servers[server].is_frozen = true;
        self.backend.freeze(server);
    }

    /// Resumes a frozen server, like SIGCONT.
    #[doc(alias = "resume")]
    pub async fn thaw(&mut self, server: usize) {
        self.note(format!("s{server} runs again"));
        self.servers[server].is_frozen = false;
        self.backend.thaw(server);
    }

    /// Terminates a server immediately, like SIGKILL. Its peers are not notified.
    #[doc(alias = "crash")]
    pub async fn kill(&mut self, server: usize) {
        (self.servers[server].is_running, self.servers[server].is_frozen) = (false, false);
        self.backend.kill(server);
    }

    /// Starts a new incarnation of a server, with the same id. If the server is still running, it is killed first. Your server may
    /// accept clients at another address afterwards. After a power-off, the host's other servers stay down.
    pub async fn restart(&mut self, server: usize) {
        if self.servers[server].is_running {
            self.kill(server).await;
        }
        self.start_server(server).await;
        self.servers[server].in_lobby_since = self.now();
        let Server { rooms, traffic, watches, .. } = self.servers[server].clone();
        for ask in rooms.into_iter().map(Ask::Join).chain(traffic) {
            self.backend.ask(server, ask);
        }
        if watches {
            self.watch(server).await;
        }
    }

    /// Resumes a frozen server, or restarts a stopped one. Does nothing to a running server.
    pub async fn wake(&mut self, server: usize) {
        if self.servers[server].is_frozen {
            self.thaw(server).await;
        } else if !self.servers[server].is_running {
            self.restart(server).await;
        }
    }

    /// Shuts a server down gracefully. A server with [`roomcast::serve`] runs its own shutdown, as after SIGTERM. For another server, this
    /// closes the clients of its `Connections::of`, whose disconnect handlers run, and drains it. The server has 40 s for this.
    #[doc(alias = "drain")]
    pub async fn shut_down(&mut self, server: usize) {
        self.backend.leave(server).await;
        self.servers[server].is_running = false;
    }

    /// Kills a server and assigns it a new address, which it uses after [`restart`](Self::restart).
    pub async fn readdress(&mut self, server: usize) {
        self.kill(server).await;
        self.note(format!("s{server} gets another address"));
        self.backend.readdress(server);
    }

    /// Connects a Socket.IO client to one of your servers. Your connect handler has run when this returns, so the client is in the rooms
    /// that the handler joins.
    ///
    /// # Panics
    /// If the server is not running, or rejects the client.
    pub async fn client(&mut self, server: usize) -> Client {
        let client = self.client_with(server, "/", ()).await;
        client.unwrap_or_else(|reason| panic!("server {server} does not let a client connect: {reason}"))
    }

    /// Like [`client`](Self::client), with a namespace and an authentication payload (the official client's `auth` option).
    ///
    /// ```no_run
    /// # async fn doc(mut cluster: roomcast_testing::Cluster) {
    /// let token = serde_json::json!({ "token": "ann" });
    /// let ann = cluster.client_with(0, "/chat", &token).await.unwrap();
    /// let refused = cluster.client_with(0, "/chat", ()).await.err().unwrap();
    /// assert_eq!(refused["message"], "expected a token");
    /// # }
    /// ```
    ///
    /// # Errors
    /// The server's error payload, if it rejects the client.
    ///
    /// # Panics
    /// If the server is not running, or does not respond.
    pub async fn client_with(
        &mut self,
        server: usize,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Client, Value> {
        let addr = self.backend.address(server);
        let addr = addr.expect("only servers of Cluster::start have clients of their own");
        let client = Client::connect_at(addr, &self.socketio_path, namespace, auth).await;
        self.backend.settle(server).await;
        client
    }

    /// The indices of the servers that are running and not frozen.
    pub fn running(&self) -> impl Iterator<Item = usize> + use<> {
        let is_running =
            |server: &usize| self.servers[*server].is_running && !self.servers[*server].is_frozen;
        self.servers().filter(is_running).collect::<Vec<_>>().into_iter()
    }

    /// Adds a note to the trace that is printed when the test fails.
    // `timeline/notes.rs` parses the notes that the methods above write.
    pub fn note(&mut self, text: impl Into<String>) {
        self.collect_entries();
        self.history.push(Entry { at: self.now(), run: (0, 0), what: What::Did(text.into()) });
    }

    async fn start_server(&mut self, server: usize) {
        let servers = self.len();
        self.backend.start(server, servers).await;
        self.servers[server].is_running = true;
    }

    #[track_caller]
    fn between(
        &mut self,
        one: impl AsRef<[usize]>,
        other: impl AsRef<[usize]>,
        rule: Rule,
    ) -> impl Future<Output = ()> {
        self.check(one.as_ref());
        self.check(other.as_ref());
        async move {
            let (one, other) = (one.as_ref(), other.as_ref());
            let happens = if rule.cut { "all packets are lost".to_owned() } else { format!("{rule:?}") };
            self.note(format!("between {one:?} and {other:?}: {happens}"));
            for (a, b) in one.iter().flat_map(|a| other.iter().map(|b| (*a, *b))).filter(|(a, b)| a != b) {
                self.rule(a, b, &rule);
                self.rule(b, a, &rule);
            }
        }
    }

    /// Panics if a server index is out of range. A rule for such an index would do nothing, and the test would pass without the fault.
    #[track_caller]
    fn check(&self, servers: &[usize]) {
        let (count, wrong) = (self.len(), servers.iter().find(|server| **server >= self.len()));
        if let Some(wrong) = wrong {
            panic!("there is no server {wrong}: the cluster has {count}, and the first one is 0");
        }
    }

    fn rule(&mut self, from: usize, to: usize, rule: &Rule) {
        self.disturbed.insert((from, to));
        self.backend.rule(from, to, rule);
    }

    fn collect_entries(&mut self) {
        for mut entry in self.backend.take_entries() {
            if let What::Became(run) = entry.what {
                self.became.insert(entry.run, run);
                self.history.iter_mut().for_each(|entry| entry.rename(&self.became));
            }
            entry.rename(&self.became);
            if let What::Delivered { from, number } = entry.what {
                let newest = self.newest.entry((entry.run, from)).or_default();
                *newest = number.max(*newest);
            }
            self.history.push(entry);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.collect_entries();
            if std::env::var_os(HISTORY).is_some_and(|value| !value.is_empty()) {
                self.history.iter().for_each(|entry| eprintln!("{entry:?}"));
            }
            eprintln!(
                "{}\nseed {}; the same again: {}",
                format_trace(&self.history),
                self.setup.seed,
                self.setup.repeat
            );
            let (history, violations) =
                (std::mem::take(&mut self.history), std::mem::take(&mut self.violations));
            self.postmortem.store(Failure { history, at: self.now(), violations });
        }
    }
}
