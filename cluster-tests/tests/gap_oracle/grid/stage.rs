//! The cluster in which a cell is played: servers that flush every message, and clients in rooms with members on one or two servers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::trace;
use roomcast_testing::socketio::replay::Page;
use roomcast_testing::{Cluster, Rule};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};

use super::super::SECOND;
use super::super::guests::{self, Exit, Guests, Posts, delay_dns};
use super::super::server::{Command, Connection, FlushResults, Memberships, Source, serve};
use super::check::{Findings, History, Inbox, Said};
use super::{Cell, Event, Fault, Hosts, Load, UNNAMED};

/// One more can start.
pub(super) const SERVERS: usize = 4;
const TICK: Duration = Duration::from_millis(25);
const RESUME_WINDOW: Duration = Duration::from_secs(15);
/// The room whose messages exceed the logs.
const BULK: &str = "bulk";
/// The room to which a server without DNS emits.
pub(super) const STATS: &str = "r23";
/// The process numbers of the emitter and of a short-lived server.
pub(super) const EMITTER: usize = SERVERS + 1;
const GUEST: usize = SERVERS + 2;

pub(super) struct Stage<'c> {
    pub(super) cluster: &'c mut Cluster,
    pub(super) guests: Guests,
    pub(super) emitter: Option<Posts>,
    hosts: Hosts,
    load: Load,
    pub(super) servers: [Server; SERVERS + 1],
    clients: Vec<Client>,
    /// The faults that are in effect, each with its end.
    faults: Vec<(Fault, Duration)>,
    memberships: Memberships,
    flushes: FlushResults,
    pub(super) history: History,
    is_emitting: bool,
    ticks: usize,
}

#[derive(Default)]
pub(super) struct Server {
    /// Set while it serves.
    commands: Arc<Mutex<Option<mpsc::UnboundedSender<Command>>>>,
    pub(super) drained: Option<watch::Receiver<bool>>,
    pub(super) requests: Vec<oneshot::Receiver<bool>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Habit {
    #[default]
    Stays,
    /// Reconnects at a bad moment: after its third delayed message, and 2 s after a first join.
    Hasty,
    /// Moves between servers 1 and 3, and the second copies of its rooms with it.
    Roams,
}

#[derive(Default)]
struct Client {
    habit: Habit,
    server: usize,
    page: Page,
    inbox: Inbox,
    link: Option<(mpsc::UnboundedSender<Value>, mpsc::Receiver<String>)>,
    /// When it connects, or has connected.
    connects: Duration,
    leaves: Option<Duration>,
    delayed: usize,
}

/// A room for each server, and for each pair of servers. Its name lists them.
fn rooms() -> Vec<String> {
    (0..SERVERS).flat_map(|one| (one..SERVERS).map(move |other| format!("r{one}{other}"))).collect()
}

fn rooms_on(server: usize) -> Vec<String> {
    rooms().into_iter().filter(|room| room.contains(&server.to_string())).collect()
}

impl Fault {
    /// Whether it keeps packets from one server from reaching another.
    fn blocks(self, from: usize, to: usize) -> bool {
        match self {
            Self::None | Self::Stall(_) => false,
            Self::Isolation(server) | Self::Failure(server) => from == server || to == server,
            Self::BrokenLink(one, other) => [(one, other), (other, one)].contains(&(from, to)),
            Self::OneWay(source, target) => (source, target) == (from, to),
            Self::Split => (from < 2) != (to < 2),
            Self::Rejection(one, other) => {
                [(from, to), (to, from)].iter().any(|(a, b)| one.contains(a) && other.contains(b))
            }
        }
    }
}

impl<'c> Stage<'c> {
    pub(super) async fn new(cluster: &'c mut Cluster, Cell { hosts, load, .. }: Cell) -> Self {
        cluster.shut_down(SERVERS).await;
        let (servers, clients, faults, memberships, flushes, history, is_emitting, ticks) =
            Default::default();
        let mut stage = Self {
            cluster,
            guests: Guests::default(),
            emitter: None,
            hosts,
            load,
            servers,
            clients,
            faults,
            memberships,
            flushes,
            history,
            is_emitting,
            ticks,
        };
        for server in 0..SERVERS {
            stage.serve(server).await;
        }
        while !(0..SERVERS).all(|server| stage.serves(server)) {
            stage.tick().await;
        }
        stage.run(SECOND / 2).await;
        for server in 0..SERVERS {
            stage.add_client(server, Habit::Stays, rooms_on(server));
            stage.add_client(server, Habit::Hasty, rooms_on(server));
        }
        if load == Load::Heavy {
            stage.add_client(0, Habit::Stays, vec![BULK.into()]);
            stage.add_client(3, Habit::Stays, vec![BULK.into()]);
            stage.add_client(3, Habit::Roams, vec!["r00".into(), "r02".into()]);
        }
        stage.emitter = (load == Load::Emitter).then(|| stage.guests.start_emitter(stage.cluster));
        stage.run(SECOND).await;
        stage
    }

    pub(super) async fn play(&mut self, Cell { fault, seconds, event, .. }: Cell, is_random: bool) {
        self.is_emitting = true;
        self.run(SECOND).await;
        self.begin_fault(fault, seconds * SECOND).await;
        let before = match event {
            _ if is_random => Duration::from_millis(self.cluster.pick(0..u64::from(seconds) * 1000)),
            Event::FirstJoin(_) | Event::Start | Event::BadRelease | Event::LateDns | Event::NoDns => {
                SECOND / 4
            }
            // A drain waits 5 s for a silent server.
            Event::Drain(_) => seconds.saturating_sub(7).max(1) * SECOND,
            Event::Second(_) => seconds * SECOND * 2 / 3,
            _ => (seconds - 1) * SECOND,
        };
        self.run(before).await;
        self.begin_event(event).await;
        let end = self.faults.iter().map(|(_, end)| *end).max().unwrap_or_default();
        self.run(end.saturating_sub(self.cluster.now()) + 2 * SECOND).await;
        self.is_emitting = false;
        self.run(RESUME_WINDOW + 7 * SECOND).await;
    }

    /// Judges the clients as they are, and once more after a reconnect to another server.
    pub(super) async fn finish(&mut self) -> Findings {
        let connected = self.judge();
        if !connected.wrong.is_empty() {
            return connected;
        }
        let now = self.cluster.now();
        for user in 0..self.clients.len() {
            let to = self.next_server(self.clients[user].server);
            self.clients[user].reconnect(to, now);
        }
        self.run(SECOND).await;
        self.judge()
    }

    fn judge(&self) -> Findings {
        let mut findings = Findings::default();
        for (user, Client { inbox, page, .. }) in self.clients.iter().enumerate() {
            if inbox.joined.is_empty() || !inbox.joined.keys().all(|room| page.is_live(room)) {
                findings.wrong.insert("no verdict", format!("client {user}"));
            }
            inbox.judge(user, &self.history, &mut findings);
        }
        findings
    }

    async fn begin_fault(&mut self, fault: Fault, time: Duration) {
        let now = self.cluster.now();
        self.cluster.note(format!("{fault:?} begins"));
        self.faults.push((fault, now + time));
        self.set_network().await;
        match fault {
            Fault::Stall(server) => self.cluster.freeze(server).await,
            Fault::Failure(server) if self.hosts == UNNAMED => self.crash(server).await,
            Fault::Failure(server) => {
                self.cluster.power_off(self.hosts[server]).await;
                for server in self.cluster.servers_on(self.hosts[server]) {
                    self.note_end(server);
                    self.move_clients(server);
                }
            }
            // The sides dial each other within a few seconds.
            Fault::Isolation(_) | Fault::Split if time > RESUME_WINDOW && self.hosts == UNNAMED => {
                self.history.apart.push(now + RESUME_WINDOW..now + time + 5 * SECOND);
            }
            _ => {}
        }
    }

    async fn end_faults(&mut self) {
        let now = self.cluster.now();
        let is_over =
            |(fault, end): &mut (Fault, Duration)| *end <= now && !matches!(fault, Fault::Failure(_));
        for (fault, _) in self.faults.extract_if(.., is_over).collect::<Vec<_>>() {
            self.cluster.note(format!("{fault:?} ends"));
            self.set_network().await;
            if let Fault::Stall(server) = fault
                && !self.history.ends.contains_key(&server)
            {
                self.cluster.thaw(server).await;
            }
        }
    }

    async fn set_network(&mut self) {
        let hosts = || (0..=SERVERS).chain(guests::HOSTS);
        let paths = hosts().flat_map(|from| hosts().map(move |to| (from, to)));
        for (from, to) in paths.filter(|(from, to)| from != to) {
            let faults = self.faults.iter().map(|(fault, _)| *fault).filter(|fault| fault.blocks(from, to));
            let (rejections, cuts): (Vec<_>, Vec<_>) =
                faults.partition(|it| matches!(it, Fault::Rejection(..)));
            self.cluster.simulation().reject(from, to, !rejections.is_empty());
            let rule = if cuts.is_empty() { Rule::default() } else { Rule::cut() };
            if from.max(to) <= SERVERS {
                self.cluster.disturb(from, to, rule).await;
            } else {
                self.cluster.simulation().rule(from, to, &rule);
            }
        }
    }

    async fn begin_event(&mut self, event: Event) {
        let now = self.cluster.now();
        self.cluster.note(format!("{event:?}"));
        match event {
            Event::Nothing => {}
            Event::Start => {
                self.cluster.restart(SERVERS).await;
                self.serve(SERVERS).await;
                self.add_client(SERVERS, Habit::Stays, rooms_on(0));
            }
            Event::Drain(server) => {
                let (is_over, drained) = watch::channel(false);
                self.command(server, Command::Drain(is_over));
                self.servers[server].drained = Some(drained);
                self.move_clients(server);
            }
            Event::Crash(server) => self.crash(server).await,
            Event::CrashTwo(server) => {
                self.crash(server).await;
                self.crash(server + 1).await;
            }
            Event::BadRelease => {
                for _ in 0..2 {
                    self.guests.start_bad_release(self.cluster, self.hosts);
                    for _ in 0..8 {
                        if self.guests.len() > usize::from(self.emitter.is_some()) {
                            self.run(SECOND).await;
                        }
                    }
                }
            }
            Event::LateDns | Event::NoDns => {
                let (delay, alone, lifetime) = if event == Event::LateDns { (2, 1, 6) } else { (20, 11, 12) };
                delay_dns(self.cluster, delay * SECOND);
                let posts = self.start_guest(lifetime * SECOND);
                self.run(alone * SECOND).await;
                self.post(&posts, STATS);
                self.run((lifetime - alone) * SECOND).await;
                delay_dns(self.cluster, Duration::ZERO);
            }
            Event::FirstJoin(server) => {
                for user in [2 * server, 2 * server + 1] {
                    let client = &mut self.clients[user];
                    let old = self.memberships.lock().insert(user as u64, rooms()).unwrap();
                    for room in rooms().iter().filter(|room| !old.contains(room)) {
                        client.link.iter().for_each(|(send, _)| _ = send.send(json!(["open", room])));
                        client.inbox.separate.insert(Some(room.clone()));
                    }
                    client.leaves = (client.habit == Habit::Hasty).then_some(now + 2 * SECOND);
                }
            }
            // One client returns to this server, one leaves it, and one comes to it.
            Event::Reconnect(server) => {
                for (user, to) in [(2 * server, server), (2 * server + 1, 3), (7, server)] {
                    self.clients[user].reconnect(to, now + 4 * TICK);
                }
            }
            Event::Second(fault) => self.begin_fault(fault, 10 * SECOND).await,
        }
    }

    pub(super) fn start_guest(&mut self, lifetime: Duration) -> Posts {
        self.guests.start_server(self.cluster, self.hosts.last().copied(), lifetime, Exit::Drain)
    }

    pub(super) fn post(&mut self, guest: &Posts, room: &str) {
        let rooms = vec![room.to_owned()];
        guest.send((self.record(GUEST, &rooms), rooms)).unwrap();
    }

    pub(super) fn ask(&mut self, server: usize) {
        let (result, is_complete) = oneshot::channel();
        self.command(server, Command::Ask(result));
        self.servers[server].requests.push(is_complete);
    }

    fn add_client(&mut self, server: usize, habit: Habit, rooms: Vec<String>) {
        self.memberships.lock().insert(self.clients.len() as u64, rooms);
        self.clients.push(Client { habit, server, ..Client::default() });
    }

    async fn serve(&mut self, server: usize) {
        let (memberships, slot) = (Arc::clone(&self.memberships), Arc::clone(&self.servers[server].commands));
        let buffer = if self.load == Load::Heavy { 16 } else { 4096 };
        let start = async move |node| {
            tokio::spawn(async move {
                let commands = serve(node, memberships, buffer, Arc::default()).await;
                *slot.lock() = Some(commands);
            });
        };
        self.cluster.on(server, start).await;
    }

    pub(super) fn serves(&self, server: usize) -> bool {
        self.servers[server].commands.lock().is_some() && self.servers[server].drained.is_none()
    }

    fn next_server(&self, after: usize) -> usize {
        (1..=SERVERS).map(|step| (after + step) % SERVERS).find(|it| self.serves(*it)).unwrap()
    }

    fn command(&self, server: usize, command: Command) {
        assert!(self.servers[server].commands.lock().as_ref().unwrap().send(command).is_ok());
    }

    async fn crash(&mut self, server: usize) {
        self.cluster.kill(server).await;
        self.note_end(server);
        self.move_clients(server);
    }

    fn note_end(&mut self, server: usize) {
        self.servers[server] = Server::default();
        self.history.ends.insert(server, self.cluster.now());
    }

    fn move_clients(&mut self, from: usize) {
        let (to, at) = (self.next_server(from), self.cluster.now() + SECOND / 2);
        self.clients.iter_mut().filter(|it| it.server == from).for_each(|it| it.reconnect(to, at));
    }

    pub(super) async fn run(&mut self, time: Duration) {
        let end = self.cluster.now() + time;
        while self.cluster.now() < end {
            self.tick().await;
        }
    }

    async fn tick(&mut self) {
        self.ticks += 1;
        let server = self.ticks % self.servers.len();
        let is_stalled = self.faults.iter().any(|(fault, _)| *fault == Fault::Stall(server));
        if self.is_emitting && self.serves(server) && !is_stalled {
            self.say(server);
            if self.ticks.is_multiple_of(81) {
                self.ask(server);
            }
        }
        if self.is_emitting && self.emitter.is_some() && server == 0 {
            self.say(EMITTER);
        }
        self.cluster.sleep(TICK).await;
        let mut flushes = std::mem::take(&mut *self.guests.flushes.lock());
        flushes.extend(self.flushes.lock().drain(..).map(|(id, result)| (id, result.is_ok())));
        for (id, is_flushed) in flushes {
            self.history.said[id].flushed = is_flushed.then(|| self.cluster.now());
            self.history.said[id].has_flush_ended = true;
        }
        self.guests.reap(self.cluster);
        for server in 0..SERVERS {
            if self.servers[server].drained.as_ref().is_some_and(|it| *it.borrow()) {
                self.cluster.shut_down(server).await;
                self.note_end(server);
            }
        }
        self.end_faults().await;
        (0..self.clients.len()).for_each(|user| self.act(user));
    }

    pub(super) fn say(&mut self, server: usize) {
        let all = rooms();
        let [one, other] = [(); 2].map(|()| all[self.cluster.pick(0..all.len() as u64) as usize].clone());
        let (rooms, bytes) = match self.cluster.pick(0..16) {
            0 => (vec![], 0),
            1..5 if one != other => (vec![one, other], 0),
            5..7 if self.load == Load::Heavy => (vec![BULK.into()], 30_000),
            _ => (vec![one], 0),
        };
        let id = self.record(server, &rooms);
        if server == EMITTER {
            return self.emitter.as_ref().unwrap().send((id, rooms)).unwrap();
        }
        let source = if id.is_multiple_of(7) { Source::Event } else { Source::Adapter };
        self.command(server, Command::Say { rooms, except: None, id, bytes, source });
        self.command(server, Command::Flush { until: id, results: Arc::clone(&self.flushes) });
    }

    fn record(&mut self, server: usize, rooms: &[String]) -> usize {
        let rooms = if rooms.is_empty() { vec![None] } else { rooms.iter().cloned().map(Some).collect() };
        let at = self.cluster.now();
        self.history.said.push(Said { server, rooms, at, flushed: None, has_flush_ended: false });
        self.history.said.len() - 1
    }

    fn act(&mut self, user: usize) {
        let (now, server) = (self.cluster.now(), self.clients[user].server);
        let may_roam = self.is_emitting && self.serves(1) && self.serves(3);
        let is_served = self.serves(server);
        let client = &mut self.clients[user];
        client.read(user, &self.history, now);
        if client.leaves.take_if(|at| *at <= now).is_some() {
            client.reconnect(server, now + 4 * TICK);
        } else if client.habit == Habit::Roams && may_roam && now > client.connects + 3 * SECOND {
            client.reconnect(if server == 1 { 3 } else { 1 }, now + 4 * TICK);
        } else if client.link.is_none() && now >= client.connects && is_served {
            let ((send, sent), (packets, received)) = (mpsc::unbounded_channel(), mpsc::channel(32));
            (client.link, client.connects) = (Some((send, received)), now);
            let auth = json!({ "user": user, "roomcast": client.page.handshake() });
            trace::line(format_args!("{now:?} client {user} sends to s{server} {auth}"));
            self.command(server, Command::Connect(Connection { auth, send: sent, packets }));
        }
    }
}

impl Client {
    fn reconnect(&mut self, to: usize, at: Duration) {
        (self.link, self.server, self.connects) = (None, to, at);
    }

    fn read(&mut self, user: usize, history: &History, now: Duration) {
        while self.leaves.is_none_or(|at| at > now)
            && let Some(packet) = self.link.as_mut().and_then(|(_, packets)| packets.try_recv().ok())
        {
            trace::line(format_args!("{now:?} client {user} gets {packet:.900}"));
            let (kind, data) = packet.split_at(2);
            let data: Value = serde_json::from_str(data).unwrap();
            if kind == "40" {
                self.page.connected(data["sid"].as_str().unwrap());
                continue;
            }
            for event in self.page.receive(data.as_array().unwrap()) {
                if event[0] != "said" {
                    let room = event[1].as_str().map(str::to_owned);
                    self.inbox.receive_verdict(room, event[3] == true, self.connects, now);
                    continue;
                }
                let id = event[1].as_u64().unwrap() as usize;
                self.inbox.receive(id, now);
                if self.habit == Habit::Hasty && now > history.said[id].at + SECOND {
                    self.delayed += 1;
                    self.leaves = if self.delayed == 3 { Some(now) } else { self.leaves };
                }
            }
        }
    }
}
