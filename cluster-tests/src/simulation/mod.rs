//! A deterministic simulation of a cluster. Each server has its own runtime with a paused clock, and QUIC runs over an in-memory network.
//!
//! In each step, the servers run for a few milliseconds of simulated time, sequentially or on several threads. Every packet takes at least
//! one step, so the order of the servers within a step makes no difference. Killing a server drops its runtime. A frozen server is skipped.
//!
//! A simulation that runs in [`entropy::with_seed`] has the same [`trace`] each time.

mod dns;
pub mod entropy;
mod faults;
mod health;
mod machine;
mod packets;
mod platform;
mod socket;
pub mod trace;
mod worker_pool;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use roomcast::{ClusterSecret, Config, Incarnation, Node, NodeBuilder};

pub use self::dns::Service;
use self::dns::{Dns, SERVICE};
use self::faults::{Cause, Faults};
use self::health::Checks;
use self::machine::Machine;
use self::packets::Packets;
pub use self::packets::Traffic;
use self::platform::SimulatedOs;
use self::socket::Socket;
use self::worker_pool::WorkerPool;
use crate::agent::{Answer, Ask, Recorder, id};
use crate::backend::{Backend, Configure};
use crate::history::{Entry, What};
use crate::network::Rule;

/// The simulated time of a step. No packet arrives sooner.
const STEP: Duration = packets::LATENCY.start;
/// The wall clock at the start of a cluster, in microseconds since the Unix epoch.
const WALL_US: u64 = 1_700_000_000_000_000;
const PORT: u16 = 7946;
/// The first port of the [`UnusedSeeds`], above those of all servers.
const UNUSED_PORT: u16 = 9000;
/// The longest time that a server may take to leave.
const LEAVE_TIME: Duration = Duration::from_secs(60);

/// A cluster of simulated servers. It cannot be used inside a tokio runtime.
pub struct Simulation {
    seed: u64,
    configure: Configure,
    now: Duration,
    packets: Arc<Packets>,
    dns: Dns,
    secret: ClusterSecret,
    hosts: Vec<Host>,
    workers: WorkerPool,
    entries: Arc<Mutex<Vec<Entry>>>,
    faults: Faults,
    /// Set by [`watch_health`](Self::watch_health).
    checks: Option<Checks>,
    unused_seeds: UnusedSeeds,
}

/// Seed addresses without a server, as in port ranges. They are spread evenly over the machines of the other seeds.
#[derive(Debug, Clone, Copy, Default)]
pub struct UnusedSeeds {
    /// The number of addresses that refuse packets.
    pub closed: u16,
    /// The number of addresses that drop packets.
    pub silent: u16,
}

/// A simulated host: the state of a server that survives restarts.
#[derive(Default)]
struct Host {
    is_running: bool,
    is_frozen: bool,
    /// How often the address of the server was changed.
    moves: u8,
    /// The server whose original address this one has, after a swap.
    swapped: Option<usize>,
    /// The server whose IP address this one has.
    beside: Option<usize>,
    failure_domain: Option<String>,
    pool: Option<String>,
    starts: u64,
    incarnation: u64,
    /// The error of the wall clock, in microseconds.
    wall_offset_us: i64,
    /// The clock's drift, in parts per million.
    fast_ppm: u32,
    /// Whether the host's CPUs are saturated.
    is_saturated: Arc<AtomicBool>,
}

impl Simulation {
    /// Creates a simulation without servers. `seed` determines the random behaviour of the network and of the servers.
    pub fn new(seed: u64, configure: Configure) -> Self {
        Self::with_threads(seed, configure, 1)
    }

    /// Creates a simulation whose servers run on `threads` threads, which pays off for large clusters.
    pub fn with_threads(seed: u64, configure: Configure, threads: usize) -> Self {
        Self {
            seed,
            configure,
            now: Duration::ZERO,
            packets: Arc::new(Packets::new(seed)),
            dns: Dns::default(),
            secret: ClusterSecret::generate().expect("the system has random numbers"),
            hosts: Vec::new(),
            workers: WorkerPool::new(threads),
            entries: Arc::default(),
            faults: Faults::default(),
            checks: None,
            unused_seeds: UnusedSeeds::default(),
        }
    }

    /// Adds unused addresses to the seeds of the servers and emitters that start from now on.
    pub fn set_unused_seeds(&mut self, unused_seeds: UnusedSeeds) {
        self.unused_seeds = unused_seeds;
    }

    /// Makes each lookup of a server's name take this long.
    pub fn delay_lookups(&mut self, server: usize, time: Duration) {
        self.dns.delay(id(server), time);
    }

    /// Gives the servers and emitters that start from now on one seed name for all servers, instead of one for each.
    pub fn use_service(&mut self, service: Service) {
        self.dns.use_service(service);
    }

    /// Starts or restarts a server. Its seeds are the first `servers` servers.
    pub fn start(&mut self, server: usize, servers: usize) {
        self.start_with(server, servers, |builder| builder);
    }

    /// Like [`start`](Self::start), with changed settings, such as other seeds and another resolver.
    pub fn start_with(
        &mut self,
        server: usize,
        servers: usize,
        change: impl FnOnce(NodeBuilder) -> NodeBuilder + Send + 'static,
    ) {
        assert!(!self.host(server).is_running, "server {server} runs already");
        let (incarnation, addr) = (self.next_incarnation(server), self.address(server));
        self.dns.started(server, addr);
        let builder = self.builder(server, incarnation, servers);
        let builder = move |socket| change(builder(socket));
        let entries = Arc::clone(&self.entries);
        let recorder = move |now| {
            let add = Arc::new(move |entry| entries.lock().push(entry));
            Recorder { run: (server, incarnation), now, add }
        };
        let (packets, now) = (Arc::clone(&self.packets), self.now);
        self.workers.on(server, move |machines| {
            machines.insert(server, Machine::start(builder, addr, &packets, (server, now), recorder));
        });
        self.host(server).is_running = true;
        self.faults.started(server, self.now);
        self.ask_for_health(server);
    }

    /// Starts a program on a host that is not a server. It gets a builder whose seeds are the first `servers` servers, to connect an
    /// emitter. The host can be frozen and partitioned like a server.
    pub fn start_emitter<F: Future<Output = ()> + 'static>(
        &mut self,
        host: usize,
        servers: usize,
        program: impl FnOnce(NodeBuilder) -> F + Send + 'static,
    ) {
        assert!(!self.host(host).is_running, "host {host} runs already");
        let incarnation = self.next_incarnation(host);
        let builder = self.builder(host, incarnation, servers);
        let addr = self.address(host);
        let packets = Arc::clone(&self.packets);
        let now = self.now;
        self.workers.on(host, move |machines| {
            let machine = Machine::boot(addr, &packets, host, now);
            machine.spawn(program(builder(machine.socket())));
            machines.insert(host, machine);
        });
        self.host(host).is_running = true;
    }

    /// Terminates the program of [`start_emitter`](Self::start_emitter) immediately.
    pub fn kill_emitter(&mut self, host: usize) {
        self.end(host);
    }

    /// Returns a function that builds the node of a host on its socket.
    fn builder(
        &mut self,
        host: usize,
        incarnation: u64,
        servers: usize,
    ) -> impl FnOnce(Arc<Socket>) -> NodeBuilder + use<> {
        let mut config = Config::default();
        (self.configure)(&mut config);
        let service = self.dns.service();
        let seeds = if service.is_some() {
            vec![format!("{SERVICE}:{PORT}")]
        } else {
            (0..servers).map(|seed| format!("{}:{}", id(seed), self.address(seed).port())).collect()
        };
        let random_seed = self.seed ^ ((host as u64) << 48) ^ (self.host(host).starts << 16);
        let is_container = service.is_some_and(|service| service.has_containers);
        let builder = if is_container { Node::builder().container() } else { Node::builder() };
        let mut builder = builder
            .id(id(host))
            .secret(self.secret.clone())
            .seeds(seeds)
            .seeds(self.unused_addresses(servers))
            .config(config)
            .resolver(self.dns.resolver(host, random_seed));
        if let Some(name) = &self.host(host).failure_domain {
            builder = builder.failure_domain(name);
        }
        if let Some(name) = &self.host(host).pool {
            builder = builder.rebalance(name);
        }
        let wall_start_us = WALL_US.saturating_add_signed(self.host(host).wall_offset_us);
        let is_saturated = Arc::clone(&self.host(host).is_saturated);
        move |socket: Arc<Socket>| {
            let os = SimulatedOs {
                socket: Arc::clone(&socket),
                wall_start_us,
                is_saturated,
                cpu: Mutex::default(),
            };
            builder.simulated(socket, random_seed, Incarnation(incarnation)).platform(Arc::new(os))
        }
    }

    /// Places the [`UnusedSeeds`] on the machines of the first `servers` servers.
    fn unused_addresses(&mut self, servers: usize) -> Vec<SocketAddr> {
        let UnusedSeeds { closed, silent } = self.unused_seeds;
        let mut addresses = Vec::new();
        for (number, server) in (0..closed + silent).zip((0..servers).cycle()) {
            let addr = SocketAddr::new(self.address(server).ip(), UNUSED_PORT + number);
            if number < closed {
                self.packets.close(addr, server);
            }
            addresses.push(addr);
        }
        addresses
    }

    /// Advances simulated time by `time`.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step(end);
        }
    }

    /// Counts of all packets so far.
    pub fn traffic(&self) -> Traffic {
        self.packets.traffic()
    }

    /// Limits the bytes per second from one server to another. 0 means no limit.
    pub fn limit(&mut self, from: usize, to: usize, bytes_per_second: u64) {
        self.faults.set(Cause::Narrow { from, to }, bytes_per_second > 0, self.now);
        self.packets.limit(from, to, bytes_per_second);
    }

    /// Sets whether a server's CPUs are saturated. A saturated server that sends many broadcasts batches its writes.
    pub fn saturate(&mut self, server: usize, is_saturated: bool) {
        self.host(server).is_saturated.store(is_saturated, Ordering::Relaxed);
    }

    /// Makes a server's host drop packets to a closed port instead of refusing them. A crash is then detectable only by silence.
    pub fn firewall(&mut self, server: usize) {
        self.packets.firewall(server);
    }

    /// Makes the firewall of the server `to` reject the packets of `from`, or accept them again. Meanwhile, its port seems closed to `from`.
    pub fn reject(&mut self, from: usize, to: usize, is_rejecting: bool) {
        self.packets.reject(from, to, is_rejecting);
    }

    /// Gives a server a stateful firewall that ends in `reject`: its links work, but its port seems closed to every probe.
    pub fn reject_probes(&mut self, server: usize) {
        self.packets.reject_probes(server);
    }

    /// Runs a future on a server while the whole cluster advances. Returns `None` if the future has not finished after `within`.
    pub fn on<T: Send + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        server: usize,
        within: Duration,
        work: impl FnOnce(Node) -> F + Send + 'static,
    ) -> Option<T> {
        let output = self.begin(server, work);
        let end = self.now + within;
        loop {
            self.step(end);
            let output = output.lock().take();
            if output.is_some() || self.now >= end {
                return output;
            }
        }
    }

    /// Spawns a future on a server. It starts with the next step.
    pub fn spawn<F: Future<Output = ()> + 'static>(
        &mut self,
        server: usize,
        work: impl FnOnce(Node) -> F + Send + 'static,
    ) {
        self.begin(server, work);
    }

    /// Spawns a future on a server. The returned slot receives its output.
    fn begin<T: Send + 'static, F: Future<Output = T> + 'static>(
        &mut self,
        server: usize,
        work: impl FnOnce(Node) -> F + Send + 'static,
    ) -> Arc<Mutex<Option<T>>> {
        let output = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&output);
        self.machine(server, |machine| {
            let work = work(machine.node());
            machine.spawn(async move {
                let output = work.await;
                *slot.lock() = Some(output);
            });
        });
        output
    }

    /// Shuts a server down gracefully.
    pub fn leave(&mut self, server: usize) {
        self.leave_together(&[server]);
    }

    /// Shuts several servers down gracefully, at the same time.
    pub fn leave_together(&mut self, servers: &[usize]) {
        let mut leaving = Vec::new();
        for server in servers {
            self.record(*server, What::Leaving);
            self.faults.set(Cause::Leave(*server), true, self.now);
            self.ask_for_health(*server);
            leaving.push(self.begin(*server, |node| async move {
                node.drain().await;
                node.stop().await;
            }));
        }
        let end = self.now + LEAVE_TIME;
        while leaving.iter().any(|left| left.lock().is_none()) {
            assert!(self.now < end, "one of the servers {servers:?} did not leave within {LEAVE_TIME:?}");
            self.step(end);
        }
        for server in servers {
            self.end(*server);
            self.record(*server, What::Left);
        }
    }

    /// Makes the clock of a running server jump ahead. The clocks of the others stay as they are.
    pub fn jump_clock(&mut self, server: usize, by: Duration) {
        self.machine(server, move |machine| machine.jump(by));
        self.faults.set(Cause::ClockJump(server), true, self.now);
        self.faults.set(Cause::ClockJump(server), false, self.now);
    }

    /// Makes the clock of a server run too fast by `ppm` parts per million, as when NTP slews it.
    pub fn slew_clock(&mut self, server: usize, ppm: u32) {
        self.host(server).fast_ppm = ppm;
    }

    /// Sets the error of the wall clock of a server, in milliseconds. It applies from the next start of the server.
    pub fn set_wall_clock(&mut self, server: usize, off_ms: i64) {
        self.host(server).wall_offset_us = off_ms * 1000;
        self.faults.set(Cause::ClockBack(server), off_ms < 0, self.now);
    }

    /// Gives a server the IP address of another one and its own port, as the workers of a pod have. It applies from the next start.
    pub fn place_beside(&mut self, server: usize, other: usize) {
        self.host(server).beside = Some(other);
    }

    /// Exchanges the addresses of two servers that do not run. So a crashed server can get a successor with another id.
    pub fn swap_addresses(&mut self, one: usize, other: usize) {
        let [first, second] = [one, other].map(|server| {
            let host = self.host(server);
            assert!(!host.is_running, "server {server} runs and keeps its address");
            (host.swapped.or(Some(server)), host.moves)
        });
        for (server, address) in [(one, second), (other, first)] {
            let host = self.host(server);
            (host.swapped, host.moves) = address;
        }
    }

    /// Puts a server into a [rebalancing](NodeBuilder::rebalance) pool. It applies from the next start.
    pub fn set_pool(&mut self, server: usize, name: &str) {
        self.host(server).pool = Some(name.to_owned());
    }

    fn host(&mut self, server: usize) -> &mut Host {
        if self.hosts.len() <= server {
            self.hosts.resize_with(server + 1, Host::default);
        }
        &mut self.hosts[server]
    }

    /// Calls `work` with a running server, on that server's thread.
    fn machine<T: Send + 'static>(
        &mut self,
        server: usize,
        work: impl FnOnce(&mut Machine) -> T + Send + 'static,
    ) -> T {
        let host = self.host(server);
        assert!(host.is_running, "server {server} does not run");
        assert!(!host.is_frozen, "server {server} is frozen");
        self.workers.on(server, move |machines| work(machines.get_mut(&server).expect("it runs")))
    }

    /// Terminates a server immediately, if it is running.
    fn end(&mut self, server: usize) {
        let host = self.host(server);
        host.is_running = false;
        host.is_frozen = false;
        self.dns.ended(server);
        self.faults.set(Cause::Stall(server), false, self.now);
        self.workers.on(server, move |machines| drop(machines.remove(&server)));
    }

    /// Runs every server for one [`STEP`], but not beyond `end`.
    fn step(&mut self, end: Duration) {
        let until = (self.now + STEP).min(end);
        let time = until - self.now;
        // The drift of each server's clock during this step; `None` for a frozen server.
        let ahead = |host: &Host| (!host.is_frozen).then(|| time * host.fast_ppm / 1_000_000);
        let ahead: Arc<[Option<Duration>]> = self.hosts.iter().map(ahead).collect();
        self.packets.flush(self.now);
        let before = self.entries.lock().len();
        self.workers.all(move |machines| {
            for (server, machine) in machines {
                let Some(ahead) = ahead[*server] else { continue };
                machine.run_until(until);
                if !ahead.is_zero() {
                    machine.jump(ahead);
                }
            }
        });
        self.now = until;
        self.dns.set_time(until);
        self.packets.flush(until);
        // Threads add their entries in any order.
        self.entries.lock()[before..].sort_by_key(|entry| entry.run.0);
        self.check_health();
    }

    /// The next instance's incarnation: its wall-clock time, plus one if that equals the previous incarnation.
    fn next_incarnation(&mut self, server: usize) -> u64 {
        let now_us = self.now.as_micros() as u64;
        let host = self.host(server);
        let wall = (WALL_US + now_us).saturating_add_signed(host.wall_offset_us);
        host.incarnation = if wall == host.incarnation { wall + 1 } else { wall };
        host.starts += 1;
        host.incarnation
    }

    /// The address of a server, also before its start.
    pub fn address(&mut self, server: usize) -> SocketAddr {
        let number = self.host(server).swapped.unwrap_or(server);
        let [high, low] = u16::try_from(number + 1).expect("a simulation has fewer servers").to_be_bytes();
        if let Some(other) = self.host(server).beside {
            return SocketAddr::new(self.address(other).ip(), PORT + u16::from(low));
        }
        SocketAddr::from(([10, self.host(server).moves, high, low], PORT))
    }

    fn record(&self, server: usize, what: What) {
        self.entries.lock().push(Entry { at: self.now, run: (server, 0), what });
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        Backend::take_entries(self);
        trace::flush();
    }
}

#[async_trait(?Send)]
impl Backend for Simulation {
    async fn start(&mut self, server: usize, servers: usize) {
        self.start(server, servers);
    }

    fn kill(&mut self, server: usize) {
        self.record(server, What::Killed);
        self.faults.set(Cause::Crash(server), true, self.now);
        self.end(server);
    }

    async fn leave(&mut self, server: usize) {
        self.leave(server);
    }

    fn freeze(&mut self, server: usize) {
        self.host(server).is_frozen = true;
        self.faults.set(Cause::Stall(server), true, self.now);
    }

    fn thaw(&mut self, server: usize) {
        self.host(server).is_frozen = false;
        self.faults.set(Cause::Stall(server), false, self.now);
        let now = self.now;
        self.machine(server, move |machine| machine.skip_to(now));
    }

    fn rule(&mut self, from: usize, to: usize, rule: &Rule) {
        self.faults.set(Cause::Cut { from, to }, rule.cut, self.now);
        self.faults.set(Cause::Loss { from, to }, rule.loss > 0.0, self.now);
        self.dns.set_cut(from, to, rule.cut);
        self.packets.rule(from, to, rule.clone());
    }

    fn place(&mut self, hosts: &[String]) {
        for (server, name) in hosts.iter().enumerate() {
            self.host(server).failure_domain = Some(name.clone());
        }
    }

    fn unplug(&mut self, server: usize) {
        let addr = self.address(server);
        self.packets.release(addr);
    }

    fn readdress(&mut self, server: usize) {
        self.unplug(server);
        let host = self.host(server);
        assert!(!host.is_running, "server {server} runs and keeps its address");
        host.moves += 1;
    }

    fn ask(&mut self, server: usize, ask: Ask) -> Answer {
        self.machine(server, |machine| machine.ask(ask))
    }

    fn now(&self) -> Duration {
        self.now
    }

    fn take_entries(&mut self) -> Vec<Entry> {
        let mut entries = std::mem::take(&mut *self.entries.lock());
        // Within a step, the entries of different servers are not in chronological order.
        entries.sort_by_key(|entry| entry.at);
        for Entry { at, run, what } in &entries {
            trace::line(format_args!("{at:?} s{} {what:?}", run.0));
        }
        entries
    }

    fn simulation(&mut self) -> Option<&mut Simulation> {
        Some(self)
    }
}
