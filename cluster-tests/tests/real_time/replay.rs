//! The guarantees of replay, with the official client and servers in Rust. `replay-guarantees.test.mjs` has them for servers in Node.js.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketIo, SocketRef};
use roomcast::status::Report;
use roomcast::{ClusterSecret, Config, Incomplete, Node};
use serde::Deserialize;
use serde_json::{Value, json};
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::processes::{self, DEADLINE, RpcProcess, until};

/// Longer than the grace period of a join.
const MOMENT: Duration = Duration::from_millis(200);

/// The `auth` payload of a page: the rooms to rejoin, and since when.
#[derive(Deserialize)]
struct Auth {
    #[serde(default)]
    rooms: Vec<String>,
    /// In milliseconds since 1970.
    since: Option<u64>,
}

struct Server {
    node: Node,
    io: SocketIo,
    url: String,
}

impl Server {
    /// Starts a server, and waits until it is linked to the `others`.
    async fn start(others: &[Self], configure: impl FnOnce(&mut Config)) -> Self {
        let mut config = Config::default();
        configure(&mut config);
        let builder = Node::builder().listen("127.0.0.1:0").config(config);
        let builder = builder.secret(ClusterSecret::parse(&processes::secret()).unwrap());
        let node = builder.seeds(others.iter().map(|other| other.node.local_addr())).start().await.unwrap();
        let adapter = RoomcastAdapterCtr::new(&node).keep_missed();
        let (layer, io) = socketioxide::SocketIo::builder()
            .max_buffer_size(4096)
            .with_adapter::<RoomcastAdapter<_>>(adapter)
            .build_layer();
        io.ns("/", connected.with(async |_: SocketRef| Ok::<_, Infallible>(()))).await.unwrap();
        io.dyn_ns("/team-{id}", connected).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async { axum::serve(listener, axum::Router::new().layer(layer)).await });
        let knows =
            |one: &Node, other: &Node| one.members().iter().any(|it| it.id == *other.id() && it.linked);
        until("it is linked", || others.iter().all(|it| knows(&node, &it.node) && knows(&it.node, &node)))
            .await;
        Self { node, io, url }
    }

    async fn cluster<const N: usize>(configure: impl Fn(&mut Config)) -> [Self; N] {
        let mut servers = Vec::new();
        for _ in 0..N {
            servers.push(Self::start(&servers, &configure).await);
        }
        servers.try_into().unwrap_or_else(|_| unreachable!("there are as many"))
    }

    async fn say(&self, room: &'static str, text: &str) {
        self.io.to(room).emit("said", text).await.unwrap();
    }

    fn socket(&self, id: &str) -> SocketRef {
        self.io.get_socket(id.parse().unwrap()).unwrap().into()
    }

    fn counter(&self, name: &str) -> u64 {
        Report::collect(&self.node).counters[name]
    }
}

/// Rejoins the rooms that the page names, and stores the result in the socket.
async fn connected(socket: SocketRef, Data(Auth { rooms, since }): Data<Auth>) {
    let since = since.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
    let result = socket.rejoin_since(rooms, since).await;
    socket.extensions.insert(result);
}

struct Pages(RpcProcess);

impl Pages {
    async fn start() -> Option<Self> {
        support::prepare::npm_package()?;
        Some(Self(RpcProcess::start("replay.mjs")?))
    }

    /// Opens a page with `keepUp`, waits for its verdicts, and returns its id.
    async fn open(&mut self, page: &str, server: &Server, rooms: &[&str]) -> String {
        let id = self.open_with(page, server, json!({ "auth": { "rooms": rooms } })).await;
        for room in rooms.iter().chain(&["*"]) {
            assert_eq!(self.verdict(page, room).await, "complete");
        }
        id
    }

    async fn open_with(&mut self, page: &str, server: &Server, mut options: Value) -> String {
        (options["page"], options["url"]) = (page.into(), server.url.as_str().into());
        self.0.call("open", options).await;
        self.connect(page, server, json!({})).await
    }

    /// `auth` has the fields that change.
    async fn connect(&mut self, page: &str, server: &Server, auth: Value) -> String {
        let id = self.0.call("connect", json!({ "page": page, "url": server.url, "auth": auth })).await;
        id.as_str().unwrap().to_owned()
    }

    async fn drop(&mut self, page: &str) {
        self.0.call("drop", json!({ "page": page })).await;
    }

    async fn state(&mut self, page: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let end = Instant::now() + DEADLINE;
        loop {
            let state = self.0.call("state", json!({ "page": page })).await;
            if holds(&state) {
                return state;
            }
            assert!(Instant::now() < end, "{page} is still at {:.500}", state.to_string());
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// The verdict of this connection. The room `*` is the whole namespace.
    async fn verdict(&mut self, page: &str, room: &str) -> Value {
        self.state(page, |state| !state["verdicts"][room].is_null()).await["verdicts"][room].take()
    }

    /// All messages of a page, once it has at least `count`.
    async fn got(&mut self, page: &str, count: usize) -> Value {
        self.state(page, |state| state["got"].as_array().unwrap().len() >= count).await["got"].take()
    }

    /// Checks the verdict for a room, and all messages that the page has by then.
    async fn assert_has(&mut self, page: &str, room: &str, verdict: &str, messages: Value) {
        assert_eq!(self.verdict(page, room).await, verdict, "{page} in {room}");
        assert_eq!(self.got(page, 0).await, messages, "{page}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_update_loses_nothing_and_reloads_nobody() {
    let Some(mut pages) = Pages::start().await else { return };
    let mut servers = Vec::from(Server::cluster::<2>(|_| ()).await);
    pages.open("busy", &servers[0], &["news"]).await;
    pages.open("idle", &servers[1], &["quiet"]).await;
    pages.drop("busy").await;
    pages.drop("idle").await;
    for texts in [["one", "two"], ["three", "four"]] {
        for text in texts {
            servers[1].say("news", text).await;
            servers.push(Server::start(&servers, |_| ()).await);
        }
        let end = async |server: Server| {
            server.node.drain().await;
            server.node.stop().await;
        };
        join_all(servers.drain(..2).map(end)).await;
    }
    pages.connect("busy", &servers[0], json!({})).await;
    pages.connect("idle", &servers[1], json!({})).await;
    pages.assert_has("busy", "news", "complete", json!(["one", "two", "three", "four"])).await;
    pages.assert_has("idle", "quiet", "complete", json!([])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rooms_are_replayed_however_they_were_joined_and_however_late_they_are_opened() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a, b] = Server::cluster(|_| ()).await;
    let id = pages.open("ann", &a, &["user"]).await;
    a.socket(&id).join("plain");
    b.io.to("user").join("ordered").await.unwrap();
    b.io.to("user").fetch_sockets().await.unwrap()[0].join("fetched").await.unwrap();
    // Commands and broadcasts of one server keep their order, so the page has its tickets when it has this.
    b.say("fetched", "joined").await;
    pages.got("ann", 1).await;
    pages.drop("ann").await;
    for room in ["plain", "ordered", "fetched"] {
        b.say(room, room).await;
    }
    // The page opens none of them on its next connection, and gets a later message of the same origin.
    pages.connect("ann", &b, json!({})).await;
    b.say("user", "later").await;
    pages.got("ann", 2).await;
    pages.verdict("ann", "user").await;
    pages.drop("ann").await;
    pages.connect("ann", &a, json!({ "rooms": ["plain", "ordered", "fetched"] })).await;
    let all = json!(["joined", "later", "plain", "ordered", "fetched"]);
    pages.assert_has("ann", "fetched", "complete", all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dynamic_namespace_is_replayed_by_a_server_that_opens_it_only_now() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a, b] = Server::cluster(|_| ()).await;
    pages.open_with("ann", &a, json!({ "nsp": "/team-1", "auth": { "rooms": ["news"] } })).await;
    pages.verdict("ann", "news").await;
    pages.drop("ann").await;
    a.io.of("/team-1").unwrap().to("news").emit("said", "missed").await.unwrap();
    a.say("news", "in another namespace").await;
    pages.connect("ann", &b, json!({})).await;
    pages.assert_has("ann", "news", "complete", json!(["missed"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_server_and_metric_name_the_same_reason() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a, b] = Server::cluster(|config| config.missed.memory_bytes = 1 << 20).await;
    pages.open("ann", &a, &["quiet"]).await;
    pages.open("bob", &a, &["busy"]).await;
    pages.drop("ann").await;
    pages.drop("bob").await;
    b.say("quiet", "kept").await;
    for _ in 0..40 {
        b.say("busy", &"x".repeat(50_000)).await;
    }
    pages.connect("ann", &a, json!({})).await;
    pages.assert_has("ann", "quiet", "complete", json!(["kept"])).await;
    let bob = a.socket(&pages.connect("bob", &a, json!({})).await);
    assert_eq!(pages.verdict("bob", "busy").await, "evicted");
    let result = || bob.extensions.get::<Result<(), Incomplete>>();
    until("`rejoin` has returned", || result().is_some()).await;
    assert_eq!((result(), a.counter("replays_evicted")), (Some(Err(Incomplete::Evicted)), 1));

    let auth = json!({ "rooms": ["quiet"], "roomcast": { "v": 2, "tickets": "none" } });
    let eve = a.socket(&pages.open_with("eve", &a, json!({ "plain": true, "auth": auth })).await);
    until("`rejoin` has returned", || eve.extensions.get::<Result<(), Incomplete>>().is_some()).await;
    assert_eq!(
        (eve.extensions.get(), a.counter("replay_malformed")),
        (Some(Err::<(), _>(Incomplete::Invalid)), 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_omits_messages_from_while_a_page_was_not_a_member() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a, b] = Server::cluster(|_| ()).await;
    let ann = a.socket(&pages.open("ann", &a, &["board"]).await);
    pages.open("bob", &a, &["board"]).await;
    ann.leave("board");
    pages.state("ann", |state| state["verdicts"]["board"] == "left").await;
    pages.drop("ann").await;
    // The application removes this user while the page is offline, so the page keeps its ticket.
    pages.drop("bob").await;
    b.say("board", "secret").await;
    // Puts that message outside the grace period of `since`.
    sleep(MOMENT).await;
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    b.say("board", "admitted").await;
    pages.connect("bob", &a, json!({ "since": since })).await;
    pages.assert_has("bob", "board", "complete", json!(["admitted"])).await;
    // Puts the last message outside the grace period of the next join.
    sleep(MOMENT).await;
    pages.connect("ann", &b, json!({})).await;
    pages.assert_has("ann", "board", "complete", json!([])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn except_follows_the_rooms_that_the_server_gives() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a, b] = Server::cluster(|_| ()).await;
    pages.open("ann", &a, &["news"]).await;
    pages.drop("ann").await;
    b.io.to("news").except("muted").emit("said", "not for muted").await.unwrap();
    b.say("news", "for all").await;
    pages.connect("ann", &b, json!({ "rooms": ["muted", "news"] })).await;
    pages.assert_has("ann", "news", "complete", json!(["for all"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_room_that_a_slow_page_has_not_rejoined_does_not_except_it_from_new_messages() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a] = Server::cluster(|_| ()).await;
    pages.open("ann", &a, &["news", "muted"]).await;
    pages.drop("ann").await;
    pages.connect("ann", &a, json!({ "rooms": ["news"] })).await;
    pages.assert_has("ann", "news", "complete", json!([])).await;
    pages.0.call("pause", json!({ "page": "ann", "isPaused": true })).await;
    // More than the buffers take, so that the next messages come from the log.
    let noise = "x".repeat(2_000);
    for _ in 0..10_000 {
        a.io.to("news").emit("noise", &noise).await.unwrap();
    }
    a.io.to("news").except("muted").emit("said", "not for muted").await.unwrap();
    a.say("news", "for all").await;
    pages.0.call("pause", json!({ "page": "ann", "isPaused": false })).await;
    let has_last = |state: &Value| state["got"].as_array().unwrap().contains(&json!("for all"));
    assert_eq!(pages.state("ann", has_last).await["got"], json!(["not for muted", "for all"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arguments_arrive_unchanged_with_and_without_keep_up() {
    let Some(mut pages) = Pages::start().await else { return };
    let [a, b] = Server::cluster(|_| ()).await;
    let ann = a.socket(&pages.open("ann", &a, &["news"]).await);
    let plain = json!({ "plain": true, "auth": { "rooms": ["news"] } });
    let bob = a.socket(&pages.open_with("bob", &a, plain).await);
    until("both are members", || a.io.to("news").sockets().len() == 2).await;
    let data = ("text", json!({ "~": "AAAAAAAA.9007199254740991" }));
    for socket in [&ann, &bob] {
        socket.emit("said", &data).unwrap();
    }
    for server in [&a, &b] {
        server.io.to("news").emit("said", &data).await.unwrap();
        server.node.namespace("/").unwrap().to("news").emit_event("said", &data).unwrap();
        let acks = server.io.to("news").timeout(DEADLINE).emit_with_ack::<_, bool>("said", &data).await;
        assert_eq!(acks.unwrap().count().await, 2);
    }
    for page in ["ann", "bob"] {
        assert_eq!(pages.got(page, 7).await, json!(vec![&data; 7]), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejoin_counts_at_once_and_an_interrupted_replay_repeats_nothing() {
    const MISSED: usize = 20_000;
    let Some(mut pages) = Pages::start().await else { return };
    let [a] = Server::cluster(|_| ()).await;
    pages.open_with("ann", &a, json!({ "auth": { "rooms": ["news"] }, "dropAfter": MISSED - 1_000 })).await;
    pages.verdict("ann", "news").await;
    pages.drop("ann").await;
    for number in 0..MISSED {
        a.io.to("news").emit("said", &number).await.unwrap();
    }
    let ann = a.socket(&pages.connect("ann", &a, json!({ "rooms": [] })).await);
    // The replay goes on without its future.
    assert_eq!(ann.rejoin("news").now_or_never(), None);
    assert_eq!((ann.rooms(), a.io.to("news").sockets().len()), (vec!["news".into()], 1));
    pages.state("ann", |state| state["isConnected"] == false).await;
    pages.connect("ann", &a, json!({ "rooms": ["news"] })).await;
    pages.assert_has("ann", "news", "complete", json!(Vec::from_iter(0..MISSED))).await;
}
