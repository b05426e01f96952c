//! Clients that come back, in simulated clusters whose servers are killed, frozen and cut off: each of them has every message once, in order.
//!
//! `ROOMCAST_SEED=7 ROOMCAST_SEEDS=100` plays a hundred seeds from 7 on.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex;
use roomcast::Node;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast_testing::simulation::trace;
use roomcast_testing::{Cluster, Setup};
use serde_json::{Value, json};
use socketioxide::SocketIo;
use socketioxide::handler::ConnectHandler;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;

use crate::seeded;

const SERVERS: usize = 4;
const CLIENTS: usize = 5;
const ROOM: &str = "room";
/// The time between two messages of a server.
const PAUSE: Duration = Duration::from_millis(40);
/// A killed server may not have sent its messages of this time.
const UNSENT: u64 = 5;
/// When the links between servers have sent what waited for them. A server that is killed before takes it with it, also for clients that stay
/// connected.
const MENDED: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);
/// When a server that has stopped counts as dead.
const DEAD: Duration = Duration::from_secs(11);
/// How long clients may get messages late in the end.
const END: Duration = Duration::from_secs(30);

/// What a page remembers: as `keepUp` in `src/nodejs/lib/client.ts`.
#[derive(Default)]
struct Page {
    seen: BTreeMap<String, u64>,
    /// What it had seen when it was last in all its rooms, and when that was.
    place: (BTreeMap<String, u64>, Duration),
    was: Vec<String>,
    tickets: BTreeMap<Option<String>, String>,
    open: BTreeSet<Option<String>>,
    marks: BTreeSet<String>,
    /// The messages of each run, as they came.
    got: BTreeMap<String, Vec<u64>>,
    /// How often it was told that something is missing.
    incomplete: usize,
}

impl Page {
    /// What it says when it connects.
    fn says(&mut self, now: Duration, since: Duration) -> Value {
        if self.open.is_empty() {
            self.place = (self.seen.clone(), since);
        }
        self.open = self.tickets.keys().cloned().collect();
        let away = (now - self.place.1).as_millis();
        let tickets: Vec<_> = self.tickets.iter().collect();
        json!({ "seen": self.place.0, "away": away as u64, "was": self.was, "tickets": tickets })
    }

    fn hears(&mut self, mut event: Vec<Value>) {
        if event[0] == "rejoined" {
            let room = event[1].as_str().map(str::to_owned);
            self.open.remove(&room);
            match event[2].as_str() {
                Some(ticket) => self.tickets.insert(room, ticket.to_owned()),
                None => self.tickets.remove(&room),
            };
            self.incomplete += usize::from(event[3] == false);
            return;
        }
        let mark = event.pop().unwrap()["~"].as_str().expect("every message has a mark").to_owned();
        let (run, number) = mark.split_once('.').unwrap();
        let last = self.seen.entry(run.to_owned()).or_default();
        *last = number.parse::<u64>().unwrap().max(*last);
        if self.marks.insert(mark) {
            let name = event[1].as_str().unwrap().to_owned();
            self.got.entry(name).or_default().push(event[2].as_u64().unwrap());
        }
    }
}

/// Takes connections from the memory of a simulated server.
struct Connections(mpsc::UnboundedReceiver<DuplexStream>);

impl Listener for Connections {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.recv().await {
            Some(connection) => (connection, ()),
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The last message of each run of a server.
type Said = Arc<Mutex<BTreeMap<String, u64>>>;
type Door = mpsc::UnboundedSender<DuplexStream>;

/// Serves clients on a server, which says a numbered message again and again.
async fn serve(node: Node, said: Said) -> Door {
    let adapter = RoomcastAdapterCtr::new(&node).keep_missed();
    let builder = SocketIo::builder().max_buffer_size(4096).with_adapter::<RoomcastAdapter<_>>(adapter);
    let (layer, io) = builder.build_layer();
    let prepare = async |_: SocketRef| Ok::<_, std::convert::Infallible>(());
    let joins = async |socket: SocketRef| _ = socket.rejoin(ROOM).await;
    io.ns("/", joins.with(prepare)).await.unwrap();
    let (door, connections) = mpsc::unbounded_channel();
    tokio::spawn(async { axum::serve(Connections(connections), Router::new().layer(layer)).await });
    let name = format!("{}:{}", node.id(), node.incarnation());
    tokio::spawn(async move {
        for number in 1.. {
            sleep(PAUSE).await;
            said.lock().insert(name.clone(), number);
            let _ = io.to(ROOM).emit("said", &(&name, number)).await;
        }
    });
    door
}

/// Connects a page until the result is dropped.
async fn connect(door: Door, page: Arc<Mutex<Page>>, says: Value) -> oneshot::Sender<()> {
    let (near, far) = tokio::io::duplex(1 << 20);
    door.send(far).unwrap();
    let (cut, mut is_cut) = oneshot::channel();
    tokio::spawn(async move {
        let url = "ws://server/socket.io/?EIO=4&transport=websocket";
        let (mut socket, _) = client_async(url, near).await.unwrap();
        loop {
            let packet = tokio::select! {
                _ = &mut is_cut => return,
                Some(Ok(Message::Text(packet))) = socket.next() => packet,
                else => return,
            };
            trace::line(format_args!("a client gets {packet}"));
            let answer = match &packet[..1] {
                "0" => format!("40{}", json!({ "roomcast": says })),
                "2" => "3".to_owned(),
                _ => {
                    let (kind, data) = packet.split_at(2);
                    let data: Value = serde_json::from_str(data).unwrap();
                    match kind {
                        "40" => page.lock().was.push(data["sid"].as_str().unwrap().to_owned()),
                        _ => page.lock().hears(data.as_array().unwrap().clone()),
                    }
                    continue;
                }
            };
            if socket.send(Message::text(answer)).await.is_err() {
                return;
            }
        }
    });
    cut
}

struct Clients {
    doors: Vec<Door>,
    said: Said,
    /// The last messages of killed runs that have to arrive.
    killed: BTreeMap<String, u64>,
    pages: Vec<Arc<Mutex<Page>>>,
    /// The server of each client, and the connection.
    at: Vec<Option<(usize, oneshot::Sender<()>)>>,
}

impl Clients {
    /// Serves clients on all servers. None is connected yet.
    async fn of(cluster: &mut Cluster) -> Self {
        let mut clients = Self {
            doors: Vec::new(),
            said: Arc::default(),
            killed: BTreeMap::new(),
            pages: (0..CLIENTS).map(|_| Arc::default()).collect(),
            at: (0..CLIENTS).map(|_| None).collect(),
        };
        for server in 0..SERVERS {
            clients.serve(cluster, server).await;
        }
        clients
    }

    /// A client that has last `heard` of its server at a time goes to one that runs, after a while.
    async fn go(&mut self, cluster: &mut Cluster, client: usize, heard: Duration) {
        self.at[client] = None;
        let away = Duration::from_millis(cluster.pick(0..1500));
        cluster.sleep(away).await;
        let running: Vec<usize> = cluster.running().collect();
        let server = running[cluster.pick(0..running.len() as u64) as usize];
        self.arrive(cluster, client, server, heard).await;
    }

    async fn arrive(&mut self, cluster: &mut Cluster, client: usize, server: usize, heard: Duration) {
        let (door, page) = (self.doors[server].clone(), Arc::clone(&self.pages[client]));
        let now = cluster.now();
        let says = page.lock().says(now, heard);
        let cut = cluster.on(server, async move |_| connect(door, page, says).await).await;
        self.at[client] = Some((server, cut));
    }

    /// The clients of a server that has just stopped go elsewhere.
    async fn flee(&mut self, cluster: &mut Cluster, server: usize) {
        let heard = cluster.now();
        for client in 0..CLIENTS {
            if self.at[client].as_ref().is_some_and(|(at, _)| *at == server) {
                self.go(cluster, client, heard).await;
            }
        }
    }

    async fn serve(&mut self, cluster: &mut Cluster, server: usize) {
        let said = Arc::clone(&self.said);
        let door = cluster.on(server, async move |node| serve(node, said).await).await;
        self.doors.truncate(server.max(self.doors.len()));
        if server < self.doors.len() { self.doors[server] = door } else { self.doors.push(door) }
    }

    async fn disturb(&mut self, cluster: &mut Cluster) {
        let server = cluster.pick(0..SERVERS as u64) as usize;
        match cluster.pick(0..5) {
            0 => {
                cluster.kill(server).await;
                let start = format!("s{server}:");
                let said = self.said.lock().clone();
                let last = said.into_iter().filter(|(name, _)| name.starts_with(&start));
                for (name, last) in last {
                    self.killed.entry(name).or_insert(last.saturating_sub(UNSENT));
                }
                self.flee(cluster, server).await;
                cluster.restart(server).await;
                self.serve(cluster, server).await;
            }
            1 => {
                cluster.freeze(server).await;
                self.flee(cluster, server).await;
                let time = Duration::from_millis(cluster.pick(0..2000));
                cluster.sleep(time).await;
                cluster.thaw(server).await;
                cluster.sleep(MENDED).await;
            }
            2 => {
                cluster.isolate(server).await;
                let now = cluster.now();
                self.go(cluster, server % CLIENTS, now).await;
                let time = Duration::from_millis(cluster.pick(0..2000));
                cluster.sleep(time).await;
                cluster.heal().await;
                cluster.sleep(MENDED).await;
            }
            _ => {
                let (client, now) = (cluster.pick(0..CLIENTS as u64) as usize, cluster.now());
                self.go(cluster, client, now).await;
            }
        }
        let time = Duration::from_millis(cluster.pick(0..1500));
        cluster.sleep(time).await;
    }

    /// What is wrong with what a page got.
    fn wrong(&self, page: &Page) -> Vec<String> {
        let mut wrong = Vec::new();
        for (name, last) in self.said.lock().iter() {
            // The last one is still on its way.
            let last = self.killed.get(name).copied().unwrap_or(last.saturating_sub(UNSENT));
            let got = page.got.get(name).map_or(&[][..], Vec::as_slice);
            if !got.is_sorted() {
                wrong.push(format!("{name}: out of order"));
            }
            let got: BTreeSet<u64> = got.iter().copied().collect();
            let first = got.first().copied().unwrap_or(1);
            let missed: Vec<_> = (first..=last).filter(|number| !got.contains(number)).collect();
            if !missed.is_empty() {
                wrong.push(format!(
                    "{name}: {} missed, as {:?}",
                    missed.len(),
                    &missed[..missed.len().min(9)]
                ));
            }
        }
        wrong
    }
}

fn play(seed: u64) {
    let setup = Setup { servers: SERVERS, seed, ..Setup::default() };
    Cluster::simulate(setup, async |cluster| {
        let mut clients = Clients::of(cluster).await;
        for client in 0..CLIENTS {
            clients.go(cluster, client, Duration::ZERO).await;
        }
        cluster.sleep(Duration::from_secs(1)).await;
        for _ in 0..20 {
            clients.disturb(cluster).await;
        }
        cluster.sleep(END).await;
        for (client, page) in clients.pages.iter().enumerate() {
            let page = page.lock();
            let wrong = clients.wrong(&page);
            assert!(wrong.is_empty(), "seed {seed}, client {client}: {wrong:#?}");
            assert_eq!(
                page.incomplete, 0,
                "seed {seed}, client {client} has everything, and is told otherwise"
            );
        }
    });
}

#[test]
fn clients_that_move_between_disturbed_servers_have_every_message() {
    seeded::play([2], play);
}

#[test]
fn a_seed_repeats_what_clients_get() {
    seeded::play_twice(1, play);
}

fn simulate(test: impl AsyncFn(&mut Cluster) + Sync) {
    seeded::play([1], |seed| {
        _ = Cluster::simulate(Setup { servers: SERVERS, seed, ..Setup::default() }, &test)
    });
}

/// The first client has missed a second of messages when its server stops, and is back on the next server before anybody knows that.
async fn back_early(cluster: &mut Cluster, stop: impl AsyncFnOnce(&mut Cluster)) -> Clients {
    let mut clients = Clients::of(cluster).await;
    clients.arrive(cluster, 0, 0, Duration::ZERO).await;
    cluster.sleep(SECOND).await;
    let heard = cluster.now();
    clients.at[0] = None;
    cluster.sleep(SECOND).await;
    stop(cluster).await;
    clients.arrive(cluster, 0, 1, heard).await;
    clients
}

#[test]
fn a_dead_server_holds_nothing_back() {
    simulate(async |cluster| {
        let clients = back_early(cluster, async |cluster| cluster.kill(0).await).await;
        cluster.sleep(DEAD).await;
        assert_eq!(clients.wrong(&clients.pages[0].lock()), [""; 0]);
        cluster.sleep(END).await;
        let page = clients.pages[0].lock();
        assert!(page.open.is_empty(), "the page has not heard that it is back in {:?}", page.open);
        assert_eq!(page.incomplete, 0);
    });
}

/// After a jump of a clock, it is not certain that the page has everything.
#[test]
fn a_dead_server_may_wake_up() {
    seeded::play([1, 2], |seed| {
        let jump = if seed.is_multiple_of(2) { 20 * SECOND } else { Duration::ZERO };
        Cluster::simulate(Setup { servers: SERVERS, seed, ..Setup::default() }, async |cluster| {
            let clients = back_early(cluster, async |cluster| cluster.freeze(0).await).await;
            cluster.sleep(DEAD).await;
            assert!(!clients.pages[0].lock().open.is_empty(), "if it is cut off now, it has to begin again");
            assert_eq!(clients.pages[0].lock().incomplete, 0);
            cluster.thaw(0).await;
            cluster.simulation().jump_clock(0, jump);
            cluster.sleep(END).await;
            let page = clients.pages[0].lock();
            assert_eq!(page.incomplete > 0, !jump.is_zero());
            assert!(page.incomplete > 0 || clients.wrong(&page).is_empty(), "{:#?}", clients.wrong(&page));
        });
    });
}

#[test]
fn a_client_that_has_left_a_room_gets_no_late_messages_there() {
    simulate(async |cluster| {
        let clients = back_early(cluster, async |cluster| cluster.freeze(0).await).await;
        cluster.sleep(SECOND).await;
        cluster.on(1, async |node| node.namespace("/").unwrap().to(ROOM).leave(ROOM).unwrap()).await;
        cluster.sleep(SECOND).await;
        let got = clients.pages[0].lock().marks.len();
        cluster.thaw(0).await;
        cluster.sleep(END).await;
        let page = clients.pages[0].lock();
        assert_eq!(page.marks.len(), got);
        assert_eq!(page.tickets.keys().collect::<Vec<_>>(), [&None]);
    });
}

#[test]
fn a_client_that_leaves_and_joins_again_gets_all_that_is_said_from_then_on() {
    simulate(async |cluster| {
        let clients = back_early(cluster, async |cluster| cluster.isolate(0).await).await;
        cluster.sleep(SECOND).await;
        cluster.on(1, async |node| node.namespace("/").unwrap().to(ROOM).leave(ROOM).unwrap()).await;
        cluster.on(1, async |node| node.namespace("/").unwrap().all().join(ROOM).unwrap()).await;
        cluster.sleep(SECOND / 10).await;
        let (name, before) = clients.said.lock().clone().pop_first().unwrap();
        cluster.sleep(SECOND).await;
        cluster.heal().await;
        cluster.sleep(END).await;
        let got = &clients.pages[0].lock().got[&name];
        let missed: Vec<_> = (before + 1..*got.last().unwrap()).filter(|it| !got.contains(it)).collect();
        assert!(got.last() > Some(&before) && missed.is_empty(), "{name}: {missed:?}");
    });
}

/// After the jump, its ticket seems newer than the messages that it has missed.
#[test]
fn a_client_that_is_away_while_a_clock_jumps_hears_that_something_is_missing() {
    simulate(async |cluster| {
        let mut clients = Clients::of(cluster).await;
        clients.arrive(cluster, 0, 0, Duration::ZERO).await;
        // How often the client heard that something is missing: on a return with a jump, and on one without.
        let mut told = Vec::new();
        for jump in [20 * SECOND, Duration::ZERO] {
            cluster.sleep(SECOND).await;
            let heard = cluster.now();
            clients.at[0] = None;
            cluster.sleep(SECOND).await;
            cluster.simulation().jump_clock(1, jump);
            cluster.sleep(3 * SECOND).await;
            clients.arrive(cluster, 0, 1, heard).await;
            cluster.sleep(SECOND).await;
            told.push(std::mem::take(&mut clients.pages[0].lock().incomplete));
        }
        assert!(told[0] > 0 && told[1] == 0, "{told:?}: {:#?}", clients.wrong(&clients.pages[0].lock()));
    });
}
