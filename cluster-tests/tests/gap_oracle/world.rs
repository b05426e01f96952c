//! A simulated cluster with Socket.IO servers, steady messages, and pages that reconnect by themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use roomcast::FlushError;
use roomcast_testing::history::What;
use roomcast_testing::simulation::{Service, UnusedSeeds, trace};
use roomcast_testing::socketio::replay::{Page, Room};
use roomcast_testing::{Cluster, Setup};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};

use super::emitter::Job;
use super::guests::Guests;
use super::oracle::{BUSY, History, Membership, PlainClient, Said, Witness};
use super::server::{Command, Connection, FlushResults, Memberships, Source, serve};
use super::tally::Tally;

/// Half of the servers run at first. The others are for rolling updates.
pub(super) const SERVERS: usize = 6;
pub(super) const CLIENTS: usize = 5;
/// The retention time of the replay log.
pub(super) const KEPT: Duration = Duration::from_secs(20);
/// The same with named hosts, where the log has to outlast the wait for a silent server.
const KEPT_ON_HOSTS: Duration = Duration::from_secs(60);
pub(super) const LOBBY: &str = "lobby";
/// Pages open this room by themselves, some time after they have connected.
pub(super) const LATE: &str = "late";
const TICK: Duration = Duration::from_millis(20);
/// By then, the queue for a dead server is closed.
const LONGEST_WAIT: Duration = Duration::from_secs(40);
pub(super) const FOREVER: Duration = Duration::from_secs(1 << 20);

pub(super) struct World<'c> {
    pub(super) cluster: &'c mut Cluster,
    /// The failure domain of each server. Empty if they have no names.
    pub(super) hosts: &'static [&'static str],
    /// Whether servers take clients only once they are ready.
    has_containers: bool,
    /// The servers that are cut off from all others, each with its silence.
    isolated: BTreeMap<usize, usize>,
    pub(super) history: History,
    pub(super) clients: Vec<Client>,
    /// The percentage of ticks that emit a message.
    pub(super) rate: u64,
    /// The percentage of those messages that a flush follows.
    pub(super) flush_rate: u64,
    /// The flushes that have ended.
    pub(super) flushes: Vec<Result<(), FlushError>>,
    /// Whether [`BUSY`] gets more messages than the log holds.
    pub(super) is_busy: bool,
    /// The running emitters, by host.
    pub(super) jobs: BTreeMap<usize, Job>,
    /// The percentage of ticks that start a short-lived emitter.
    pub(super) job_rate: u64,
    /// Whether a process goes on with an emitter after its drain.
    pub(super) emits_late: bool,
    /// Whether a crash among overlapping faults is [supervised](Self::supervise). Each server then needs a host of its own.
    pub(super) has_supervisor: bool,
    pub(super) guests: Guests,
    /// The errors with which emitters have ended.
    pub(super) emitter_errors: Vec<String>,
    /// The client without replay of each server process.
    plain: BTreeMap<usize, PlainClient>,
    servers: Vec<Option<Server>>,
    /// When each server was last started.
    started: [Duration; SERVERS],
    processes: usize,
    memberships: Memberships,
    /// The buffer of each client, in messages.
    buffer: usize,
}

struct Server {
    process: usize,
    commands: mpsc::UnboundedSender<Command>,
    flush_results: FlushResults,
    is_stalled: bool,
    /// Set while it drains: whether the drain has finished, and its index in the history.
    draining: Option<(watch::Receiver<bool>, usize)>,
}

#[derive(Default)]
pub(super) struct Client {
    pub(super) page: Page,
    pub(super) witness: Witness,
    link: Option<Link>,
    /// When it connects next, and to which server, unless that is random.
    pub(super) back: (Duration, Option<usize>),
    /// It reads nothing until then, like a suspended tab.
    pub(super) asleep_until: Duration,
    /// If set, the server rejoins its rooms one by one, with this pause for the database.
    pub(super) loop_pause_ms: Option<u64>,
    /// Whether its connect handler ends without awaiting `rejoin`.
    pub(super) has_quick_handler: bool,
}

struct Link {
    server: usize,
    since: Duration,
    send: mpsc::UnboundedSender<Value>,
    packets: mpsc::Receiver<String>,
    /// When the page opens [`LATE`].
    opens: Option<Duration>,
}

/// Plays a test, and judges every verdict that the pages received.
pub(super) fn play(seed: u64, test: impl AsyncFnOnce(&mut World<'_>)) -> Tally {
    play_on_hosts(seed, &[], test)
}

pub(super) fn play_on_hosts(
    seed: u64,
    hosts: &'static [&'static str],
    test: impl AsyncFnOnce(&mut World<'_>),
) -> Tally {
    play_with_service(seed, hosts, None, test)
}

/// Like [`play_on_hosts`]. With a `service`, that is the only seed of all servers.
pub(super) fn play_with_service(
    seed: u64,
    hosts: &'static [&'static str],
    service: Option<Service>,
    test: impl AsyncFnOnce(&mut World<'_>),
) -> Tally {
    let configure: fn(&mut _) =
        if has_domains(hosts, service) { |it| keep(it, KEPT_ON_HOSTS) } else { |it| keep(it, KEPT) };
    play_configured(seed, hosts, service, configure, test)
}

/// Like [`play`], with links that drop messages beyond 256 KiB.
pub(super) fn play_with_short_queues(seed: u64, test: impl AsyncFnOnce(&mut World<'_>)) -> Tally {
    let configure = |config: &mut roomcast::Config| {
        keep(config, KEPT);
        config.memory_bytes = 256 << 10;
    };
    play_configured(seed, &[], None, configure, test)
}

fn has_domains(hosts: &[&str], service: Option<Service>) -> bool {
    !hosts.is_empty() || service.is_some_and(|service| service.has_containers)
}

fn keep(config: &mut roomcast::Config, time: Duration) {
    (config.missed.time, config.missed.memory_bytes) = (time, 1 << 20);
}

fn play_configured(
    seed: u64,
    hosts: &'static [&'static str],
    service: Option<Service>,
    configure: fn(&mut roomcast::Config),
    test: impl AsyncFnOnce(&mut World<'_>),
) -> Tally {
    let mut tally = Tally::default();
    Cluster::simulate_on_hosts(
        Setup { servers: SERVERS, seed, configure, ..Setup::default() },
        hosts,
        async |cluster| {
            // A container's address vanishes, so a fixed seed there would rightly be a problem in the cluster report.
            if seed % 8 == 7 && !service.is_some_and(|service| service.has_containers) {
                cluster.simulation().set_unused_seeds(UnusedSeeds { closed: 40, silent: 0 });
            }
            let mut world = World::new(cluster, hosts, service).await;
            test(&mut world).await;
            tally = world.finish().await;
        },
    );
    tally
}

impl<'c> World<'c> {
    async fn new(cluster: &'c mut Cluster, hosts: &'static [&'static str], service: Option<Service>) -> Self {
        let has_domains = has_domains(hosts, service);
        let rooms = |user| {
            [LOBBY.to_owned(), format!("user {user}")].into_iter().chain((user < 2).then(|| BUSY.to_owned()))
        };
        let memberships = (0..CLIENTS as u64).map(|user| (user, rooms(user).collect())).collect();
        let mut world = Self {
            hosts,
            has_containers: service.is_some_and(|service| service.has_containers),
            isolated: BTreeMap::new(),
            history: History {
                kept: if has_domains { KEPT_ON_HOSTS } else { KEPT },
                has_domains,
                ..History::default()
            },
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            rate: 0,
            flush_rate: 0,
            flushes: Vec::new(),
            is_busy: false,
            jobs: BTreeMap::new(),
            job_rate: 0,
            emits_late: false,
            has_supervisor: false,
            guests: Guests::default(),
            emitter_errors: Vec::new(),
            plain: BTreeMap::new(),
            servers: (0..SERVERS).map(|_| None).collect(),
            started: Default::default(),
            processes: 0,
            memberships: Arc::new(parking_lot::Mutex::new(memberships)),
            buffer: if cluster.seed().is_multiple_of(2) { 4096 } else { 16 },
            cluster,
        };
        for server in SERVERS / 2..SERVERS {
            world.cluster.shut_down(server).await;
        }
        let first = Vec::from_iter(0..SERVERS / 2);
        if let Some(service) = service {
            world.cluster.simulation().use_service(service);
            for server in &first {
                world.cluster.shut_down(*server).await;
                if !service.has_containers {
                    world.cluster.restart(*server).await;
                    world.cluster.converged().await;
                }
            }
        }
        if world.has_containers {
            world.start_together(&first).await;
        } else {
            for server in first {
                world.serve(server).await;
            }
        }
        world.rate = 40;
        world.run_ms(1_500..2_000).await;
        world
    }

    pub(super) fn now(&self) -> Duration {
        self.cluster.now()
    }

    pub(super) fn pick_ms(&mut self, ms: Range<u64>) -> Duration {
        Duration::from_millis(self.cluster.pick(ms))
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.cluster.pick(0..items.len() as u64) as usize].clone()
    }

    /// The servers that accept clients.
    pub(super) fn serving(&self) -> Vec<usize> {
        let serves = |server: &usize| {
            self.servers[*server].as_ref().is_some_and(|it| !it.is_stalled && it.draining.is_none())
        };
        (0..SERVERS).filter(serves).collect()
    }

    pub(super) fn unused(&self) -> Vec<usize> {
        (0..SERVERS).filter(|server| self.servers[*server].is_none()).collect()
    }

    pub(super) async fn run_ms(&mut self, ms: Range<u64>) {
        let time = self.pick_ms(ms);
        self.run(time).await;
    }

    pub(super) async fn run(&mut self, time: Duration) {
        let end = self.now() + time;
        while self.now() < end {
            self.tick().await;
        }
    }

    /// Starts a server, with a wall clock that is wrong by this much.
    pub(super) async fn start(&mut self, server: usize, skew_ms: i64) {
        // Waits until the new incarnation is higher than the last one. Otherwise the cluster refuses the server for some seconds, and
        // the contract does not cover its messages.
        let earliest = self.started[server] + Duration::from_millis(skew_ms.min(0).unsigned_abs() + 100);
        self.run(earliest.saturating_sub(self.now())).await;
        self.started[server] = self.now();
        self.cluster.simulation().set_wall_clock(server, skew_ms);
        // It starts behind a partition, so no fence holds it.
        self.history.partitions.extend(self.isolated.get(&server));
        self.cluster.restart(server).await;
        self.serve(server).await;
    }

    /// Starts servers at new addresses, in the same instant.
    pub(super) async fn start_together(&mut self, servers: &[usize]) {
        for server in servers {
            self.cluster.readdress(*server).await;
            self.started[*server] = self.now();
            self.cluster.restart(*server).await;
        }
        for server in servers {
            self.serve(*server).await;
        }
    }

    pub(super) async fn kill(&mut self, server: usize) {
        self.close_plain_client(server);
        self.collect_flushes();
        let process = self.servers[server].take().unwrap().process;
        self.cluster.kill(server).await;
        self.history.crashes.insert(process, self.now());
        self.history.kills.insert(format!("s{server}"), self.now());
        self.reconnect_clients(server);
    }

    /// Kills a server, and starts an unused one at its address in the same instant.
    pub(super) async fn supervise(&mut self, server: usize) {
        let successor = self.pick(&self.unused());
        self.kill(server).await;
        self.cluster.simulation().swap_addresses(server, successor);
        self.start(successor, 0).await;
    }

    /// Kills a server and takes its address away, so that no probe finds its port closed.
    pub(super) async fn evict(&mut self, server: usize) {
        self.kill(server).await;
        self.cluster.readdress(server).await;
        self.note_silent_end();
    }

    pub(super) async fn power_off(&mut self, host: &str) {
        for server in self.cluster.servers_on(host) {
            if let Some(running) = &self.servers[server] {
                if let Some((_, drain)) = running.draining {
                    self.history.drains[drain].end = self.now();
                }
                self.kill(server).await;
            }
        }
        self.cluster.power_off(host).await;
        self.note_silent_end();
    }

    /// The others wait for the resume window.
    fn note_silent_end(&mut self) {
        self.history.silences.push(self.now()..self.now() + Duration::from_secs(20));
    }

    /// Closes the clients of a server, and begins to drain it. It still emits meanwhile.
    pub(super) fn drain(&mut self, server: usize) {
        self.cluster.note(format!("s{server} drains"));
        self.close_plain_client(server);
        self.reconnect_clients(server);
        let (is_over, receiver) = watch::channel(false);
        self.command(server, Command::Drain(is_over));
        self.servers[server].as_mut().unwrap().draining = Some((receiver, self.history.drains.len()));
        self.history
            .drained
            .insert(self.servers[server].as_ref().unwrap().process, self.history.drains.len());
        self.history.drains.push(self.now()..FOREVER);
    }

    /// Runs until no server drains any more.
    pub(super) async fn drained(&mut self) {
        self.run_until("a drain", |it| it.servers.iter().flatten().all(|it| it.draining.is_none())).await;
    }

    pub(super) async fn await_guests(&mut self) {
        self.run_until("a guest", |it| it.guests.len() == 0).await;
    }

    /// Checks that each server's flushes and requests succeed again, at the latest when it has given up on the dead ones.
    pub(super) async fn assert_recovers(&mut self) {
        self.rate = 0;
        let end = self.now() + LONGEST_WAIT;
        for server in self.serving() {
            while let Err(error) = self.try_server(server).await {
                assert!(self.now() < end, "s{server} does not recover: {error}");
                self.run(Duration::from_secs(1)).await;
            }
        }
    }

    async fn try_server(&mut self, server: usize) -> Result<(), String> {
        self.await_flushes().await;
        let (result, mut is_complete) = oneshot::channel();
        self.command(server, Command::Ask(result));
        self.say(server, Some(LOBBY), Source::Adapter);
        self.flush(server);
        self.await_flushes().await;
        self.run_until("a request", |_| !is_complete.is_empty()).await;
        self.flushes.last().unwrap().clone().map_err(|error| error.to_string())?;
        if is_complete.try_recv().unwrap() { Ok(()) } else { Err("a server has not responded".into()) }
    }

    async fn await_flushes(&mut self) {
        let is_idle = |it: &Server| it.is_stalled || Arc::strong_count(&it.flush_results) == 1;
        self.run_until("a flush", |it| it.servers.iter().flatten().all(is_idle)).await;
    }

    async fn run_until(&mut self, subject: &str, has_ended: impl Fn(&Self) -> bool) {
        let end = self.now() + LONGEST_WAIT;
        while !has_ended(self) {
            assert!(self.now() < end, "{subject} does not end");
            self.tick().await;
        }
    }

    /// Stalls a server, whose clients reconnect elsewhere. Returns the argument for [`resume`](Self::resume).
    pub(super) async fn stall(&mut self, server: usize) -> usize {
        self.cluster.freeze(server).await;
        self.servers[server].as_mut().unwrap().is_stalled = true;
        self.reconnect_clients(server);
        self.silence()
    }

    /// Partitions a server from its peers. Clients still reach it.
    pub(super) async fn isolate(&mut self, server: usize) -> usize {
        self.cluster.isolate(server).await;
        let silence = self.silence();
        let together = self.serving().into_iter().filter(|it| !self.isolated.contains_key(it));
        if BTreeSet::from_iter(together.filter_map(|it| self.hosts.get(it))).len() < 3 {
            self.history.partitions.push(silence);
        }
        self.isolated.entry(server).or_insert(silence);
        silence
    }

    pub(super) async fn break_link(&mut self, one: usize, other: usize) -> usize {
        self.cluster.partition([one], [other]).await;
        self.silence()
    }

    /// Ends a stall or a split.
    pub(super) async fn resume(&mut self, silence: usize) {
        self.cluster.heal().await;
        self.isolated.clear();
        for server in 0..SERVERS {
            let Some(stalled) = self.servers[server].as_mut().filter(|server| server.is_stalled) else {
                continue;
            };
            stalled.is_stalled = false;
            let process = stalled.process;
            self.cluster.thaw(server).await;
            // A command from the instant of the stall has waited in the server's channel.
            let began = self.history.silences[silence].start;
            let now = self.now();
            for said in
                self.history.said.iter_mut().filter(|said| said.process == process && said.at == began)
            {
                said.at = now;
                said.due = now;
            }
        }
        self.history.silences[silence].end = self.now();
    }

    pub(super) fn jump_clock(&mut self, server: usize, by: Duration) {
        self.cluster.note(format!("the clock of s{server} jumps by {by:?}"));
        self.cluster.simulation().jump_clock(server, by);
        self.history.clock_jumps.push(self.now());
        if let Some(client) = self.servers[server].as_ref().and_then(|it| self.plain.get_mut(&it.process)) {
            client.jumps.push((client.got.lock().len(), by));
        }
    }

    /// Cuts a client's connection. Its unread packets are lost.
    pub(super) fn disconnect(&mut self, client: usize, away: Duration) {
        self.cluster.note(format!("client {client} is away for {away:?}"));
        if self.clients[client].link.take().is_some() {
            self.clients[client].witness.left = self.now();
        }
        self.clients[client].back = (self.now() + away, None);
    }

    pub(super) fn server_of(&self, client: usize) -> Option<usize> {
        self.clients[client].link.as_ref().map(|link| link.server)
    }

    /// Adds a user to a room from any server, with `socketsJoin`.
    pub(super) fn add(&mut self, client: usize, room: &str) {
        let server = self.any_server();
        self.add_on(server, client, room);
    }

    pub(super) fn add_on(&mut self, server: usize, client: usize, room: &str) {
        self.cluster.note(format!("client {client} is added to {room}"));
        let (user, now) = (client as u64, self.now());
        self.memberships.lock().get_mut(&user).unwrap().push(room.to_owned());
        let witness = &mut self.clients[client].witness;
        witness.admitted.entry(Some(room.to_owned())).or_insert(now);
        if let Some(removal) = witness.removals.get_mut(room).and_then(|periods| periods.last_mut()) {
            removal.end = now;
        }
        self.command(server, Command::Add { user, room: room.to_owned() });
    }

    /// Removes a user from a room, with `socketsLeave`. The room's guarantee ends for that user.
    pub(super) fn remove(&mut self, client: usize, room: &str) {
        self.cluster.note(format!("client {client} is removed from {room}"));
        let (user, server) = (client as u64, self.any_server());
        self.memberships.lock().get_mut(&user).unwrap().retain(|other| other != room);
        let now = self.now();
        self.clients[client].witness.removals.entry(room.to_owned()).or_default().push(now..FOREVER);
        self.history.removals.push(now);
        self.command(server, Command::Remove { user, room: room.to_owned() });
    }

    /// The rooms that the application has given a user.
    pub(super) fn rooms_of(&self, client: usize) -> Vec<String> {
        self.memberships.lock()[&(client as u64)].clone()
    }

    /// Emits a message, and returns its id.
    pub(super) fn say(&mut self, server: usize, room: Option<&str>, source: Source) -> usize {
        self.say_to(server, room, None, source)
    }

    /// Like [`say`](Self::say), with a second room.
    pub(super) fn say_to(
        &mut self,
        server: usize,
        room: Option<&str>,
        also: Option<&str>,
        source: Source,
    ) -> usize {
        self.say_selected(server, [room, also, None], source)
    }

    /// Like [`say`](Self::say), but not to the members of a room.
    pub(super) fn say_except(&mut self, server: usize, room: Option<&str>, except: &str) -> usize {
        self.say_selected(server, [room, None, Some(except)], Source::Adapter)
    }

    fn say_selected(&mut self, server: usize, rooms: [Option<&str>; 3], source: Source) -> usize {
        let (id, [room, also, except]) = (self.history.said.len(), rooms.map(|room| room.map(str::to_owned)));
        let bytes = if room.as_deref() == Some(BUSY) { 10_000 } else { 0 };
        let process = self.servers[server].as_ref().unwrap().process;
        self.history.said.push(Said {
            room: room.clone(),
            also: also.clone(),
            except: except.clone(),
            process,
            source,
            at: self.now(),
            due: self.now(),
            flushed: None,
        });
        self.command(
            server,
            Command::Say { rooms: room.into_iter().chain(also).collect(), except, id, bytes, source },
        );
        id
    }

    /// Begins a flush of a server's messages so far.
    pub(super) fn flush(&mut self, server: usize) {
        let results = Arc::clone(&self.servers[server].as_ref().unwrap().flush_results);
        self.command(server, Command::Flush { until: self.history.said.len(), results });
    }

    fn collect_flushes(&mut self) {
        let now = self.now();
        for server in self.servers.iter().flatten() {
            for (until, result) in server.flush_results.lock().drain(..) {
                let own =
                    self.history.said[..until].iter_mut().rev().filter(|it| it.process == server.process);
                for said in own.take_while(|said| result.is_ok() && said.flushed.is_none()) {
                    said.flushed = Some(now);
                }
                self.flushes.push(result);
            }
        }
    }

    pub(super) fn any_server(&mut self) -> usize {
        self.pick(&self.serving())
    }

    async fn serve(&mut self, server: usize) {
        let (memberships, buffer) = (Arc::clone(&self.memberships), self.buffer);
        let got = Arc::default();
        let plain = Arc::clone(&got);
        let awaits_readiness = self.has_containers;
        let starting = async move |node: roomcast::Node| {
            let commands = serve(node.clone(), memberships, buffer, plain).await;
            if awaits_readiness {
                node.ready().await;
            }
            commands
        };
        let start = async move |node| tokio::spawn(starting(node));
        let mut absent_until = self.now();
        let starting = self.cluster.on(server, start).await;
        while !starting.is_finished() {
            absent_until = self.now();
            self.tick().await;
        }
        let commands = self.cluster.on(server, async |_| starting.await.unwrap()).await;
        let process = self.next_process();
        self.plain.insert(
            process,
            PlainClient { absent_until, connected: self.now()..FOREVER, got, jumps: Vec::new() },
        );
        self.servers[server] = Some(Server {
            process,
            commands,
            flush_results: Arc::default(),
            is_stalled: false,
            draining: None,
        });
    }

    pub(super) fn next_process(&mut self) -> usize {
        self.processes += 1;
        self.processes
    }

    fn close_plain_client(&mut self, server: usize) {
        let process = self.servers[server].as_ref().unwrap().process;
        self.plain.get_mut(&process).unwrap().connected.end = self.now();
    }

    fn command(&self, server: usize, command: Command) {
        assert!(self.servers[server].as_ref().unwrap().commands.send(command).is_ok());
    }

    /// Records the beginning of a network fault or a stall.
    pub(super) fn silence(&mut self) -> usize {
        self.history.silences.push(self.now()..FOREVER);
        self.history.silences.len() - 1
    }

    /// The clients of a server reconnect, as the official client does.
    fn reconnect_clients(&mut self, server: usize) {
        for client in 0..CLIENTS {
            if self.server_of(client) == Some(server) {
                let away = self.pick_ms(100..1_500);
                self.disconnect(client, away);
            }
        }
    }

    async fn tick(&mut self) {
        self.emit();
        self.emit_from_emitters();
        let began = self.now();
        self.cluster.sleep(TICK).await;
        self.collect_flushes();
        for server in 0..SERVERS {
            let draining = self.servers[server].as_ref().and_then(|server| server.draining.clone());
            if let Some((_, drain)) = draining.filter(|(is_over, _)| *is_over.borrow()) {
                let process = self.servers[server].take().unwrap().process;
                let origin = if self.emits_late {
                    Some(self.cluster.on(server, async |node| node.late_origin()).await)
                } else {
                    None
                };
                self.cluster.shut_down(server).await;
                self.history.drains[drain].end = self.now();
                if self.has_left_unheard(server, self.history.drains[drain].start) {
                    self.history.left_unheard.insert(process);
                } else if let Some(origin) = origin {
                    self.start_late_emitter(process, move |emitter| emitter.follow(&origin));
                }
            }
        }
        if self.servers.iter().flatten().filter(|server| server.draining.is_none()).count() < 2 {
            self.history.alone.push(began..self.now() + Duration::from_secs(1));
        }
        self.watch_emitters();
        self.guests.reap(self.cluster);
        (0..CLIENTS).for_each(|client| self.act(client));
    }

    fn has_left_unheard(&self, server: usize, began: Duration) -> bool {
        let has_gap_to = |other: usize| {
            let mut own = self.cluster.history().iter().filter(|it| it.run.0 == server && it.at >= began);
            own.any(|it| matches!(it.what, What::Gap { peer, outgoing: true, .. } if peer == other))
        };
        self.history.silences.iter().any(|it| it.contains(&began))
            && self.serving().into_iter().filter(|it| self.started[*it] < began).all(has_gap_to)
    }

    fn emit(&mut self) {
        // In the last moment of a drain, no link accepts messages any more.
        let now = self.now();
        let emits = |server: &Server| {
            !server.is_stalled
                && server
                    .draining
                    .as_ref()
                    .is_none_or(|(_, drain)| now <= self.history.drains[*drain].start + TICK)
        };
        let servers: Vec<usize> =
            (0..SERVERS).filter(|server| self.servers[*server].as_ref().is_some_and(emits)).collect();
        if servers.is_empty() {
            return;
        }
        if self.cluster.pick(0..100) < self.rate {
            let (room, also) = self.pick_rooms();
            let (server, source) =
                (self.pick(&servers), self.pick(&[Source::Adapter, Source::Adapter, Source::Event]));
            self.say_to(server, room.as_deref(), also.as_deref(), source);
            if self.flush_rate > 0 && self.cluster.pick(0..100) < self.flush_rate {
                self.flush(server);
            }
        }
        if self.is_busy {
            let server = self.pick(&servers);
            self.say(server, Some(BUSY), Source::Adapter);
        }
    }

    /// A random room, and sometimes a second one.
    pub(super) fn pick_rooms(&mut self) -> (Room, Option<String>) {
        let client = self.cluster.pick(0..CLIENTS as u64) as usize;
        let own = self.rooms_of(client).into_iter().filter(|room| room != BUSY).map(Some);
        let rooms: Vec<Room> = own.chain([None, Some(LATE.to_owned())]).collect();
        let (room, also) = (self.pick(&rooms), self.pick(&rooms));
        let also = also
            .filter(|also| room.as_ref().is_some_and(|room| room != also) && self.cluster.pick(0..3) == 0);
        (room, also)
    }

    /// A client connects, reads, and opens its late room.
    fn act(&mut self, index: usize) {
        let now = self.now();
        if self.clients[index].link.is_none()
            && now >= self.clients[index].back.0
            && !self.serving().is_empty()
        {
            self.connect(index);
        }
        let Client { page, witness, link: Some(link), asleep_until, .. } = &mut self.clients[index] else {
            return;
        };
        if now < *asleep_until {
            return;
        }
        while let Ok(packet) = link.packets.try_recv() {
            trace::line(format_args!("{now:?} client {index} gets {packet:.400}"));
            let (kind, data) = packet.split_at(2);
            let data: Value = serde_json::from_str(data).unwrap();
            if kind == "40" {
                page.connected(data["sid"].as_str().unwrap());
                continue;
            }
            let events = page.receive(data.as_array().unwrap());
            witness.rooms.retain(|room, _| page.has_ticket(room));
            for room in witness.admitted.keys().filter(|room| page.has_ticket(room)) {
                if let (Some(room), false) = (room, witness.rooms.contains_key(room)) {
                    witness.ticketed.entry(room.clone()).or_default().push(now);
                }
                witness.rooms.entry(room.clone()).or_insert(Membership { owed_from: now, live_until: now });
            }
            for event in events {
                match event[0].as_str().unwrap() {
                    "said" => witness.receive(event[1].as_u64().unwrap() as usize, &self.history, now),
                    _ => witness.record_verdict(
                        &event[1].as_str().map(str::to_owned),
                        event[4].as_str(),
                        link.since,
                        now,
                    ),
                }
            }
        }
        // After a sleep, the page is behind for a while.
        if now >= *asleep_until + Duration::from_secs(3) || asleep_until.is_zero() {
            witness
                .rooms
                .iter_mut()
                .filter(|(room, _)| page.is_live(room))
                .for_each(|(_, room)| room.live_until = now);
        }
        if link.opens.take_if(|opens| now >= *opens).is_some() {
            witness.admitted.entry(Some(LATE.to_owned())).or_insert(now);
            let _ = link.send.send(json!(["open", LATE]));
        }
    }

    fn connect(&mut self, index: usize) {
        let (now, any) = (self.now(), self.any_server());
        let (opens, rooms) = (Some(now + self.pick_ms(100..4_000)), self.rooms_of(index));
        let ((send, sent), (packets, received)) = (mpsc::unbounded_channel(), mpsc::channel(32));
        let client = &mut self.clients[index];
        let server = client.back.1.unwrap_or(any);
        for room in rooms.into_iter().map(Some).chain([None]) {
            client.witness.admitted.entry(room).or_insert(now);
        }
        client.link = Some(Link { server, since: now, send, packets: received, opens });
        let auth = json!({
            "user": index,
            "loop_pause_ms": client.loop_pause_ms,
            "has_quick_handler": client.has_quick_handler,
            "roomcast": client.page.handshake(),
        });
        trace::line(format_args!("{now:?} client {index} sends {auth}"));
        self.cluster.note(format!("client {index} connects to s{server}"));
        self.command(server, Command::Connect(Connection { auth, send: sent, packets }));
    }

    /// Reconnects every page once more, so that all its messages are judged. Returns the counts since the start of the play.
    pub(super) async fn finish(&mut self) -> Tally {
        let mut tally = self.judge().await;
        if tally.messages == 0 {
            // Every page has just had to reload. The cluster has to recover from that.
            self.rate = 40;
            self.run(Duration::from_secs(5)).await;
            tally = self.judge().await;
        }
        assert!(tally.verdicts > 0 && tally.messages > 0, "the play proves nothing: {tally}");
        tally
    }

    async fn judge(&mut self) -> Tally {
        self.is_busy = false;
        self.finish_emitters().await;
        self.await_flushes().await;
        self.run(Duration::from_millis(500)).await;
        for client in 0..CLIENTS {
            self.disconnect(client, TICK);
            self.clients[client].asleep_until = Duration::ZERO;
        }
        let end = self.now() + Duration::from_secs(30);
        while let Some(client) = (0..CLIENTS).find(|client| !self.is_live(*client)) {
            assert!(self.now() < end, "client {client} gets no verdict");
            self.tick().await;
        }
        let mut tally = Tally::default();
        tally.flushes = self.flushes.iter().filter(|result| result.is_ok()).count();
        tally.failed_flushes = self.flushes.len() - tally.flushes;
        for (index, client) in self.clients.iter().enumerate() {
            assert!(client.witness.verdicts() > 0, "client {index} has no verdict to judge");
            let wrong = client.witness.judge(&self.history, &mut tally);
            assert!(wrong.is_empty(), "client {index}:\n{}", wrong[..wrong.len().min(5)].join("\n"));
            trace::line(format_args!(
                "client {index} had {} verdicts: {:?}",
                client.witness.verdicts(),
                client.witness.reasons()
            ));
        }
        for (process, client) in &self.plain {
            assert_eq!(
                client.judge(&self.history, &mut tally),
                None,
                "the client without replay of process {process}"
            );
        }
        tally
    }

    /// Whether all rooms of a client are live.
    pub(super) fn is_live(&self, client: usize) -> bool {
        let mut rooms = self.rooms_of(client).into_iter().map(Some).chain([None, Some(LATE.to_owned())]);
        self.server_of(client).is_some() && rooms.all(|room| self.clients[client].page.is_live(&room))
    }
}
