//! Rust servers with the official JavaScript client.

use std::future::ready;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{map_request, map_response};
use axum::response::Response;
use axum::serve::Listener;
use bytes::Bytes;
use roomcast::connections::Connections;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast::status::Report;
use roomcast::{ClusterSecret, Node, any_server};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use socketioxide::extract::Data;
use socketioxide::{BroadcastError, SocketError, SocketIo};
use support::folder;
use support::pages::block;
use support::programs::rustc;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::sleep;

use crate::processes::{self, JS, Process, until};

/// Clients of the official library, all in one process of Node.js: see `js/clients.mjs`.
pub(crate) struct Clients(pub(crate) Process);

impl Clients {
    /// Returns `None` if the test must be skipped.
    pub(crate) fn start() -> Option<Self> {
        let mut command = Command::new(processes::node()?);
        command.arg(Path::new(JS).join("clients.mjs"));
        Some(Self(Process::spawn("clients.mjs", command)))
    }

    /// Connects a client, and waits until it is connected.
    pub(crate) async fn connect(&mut self, client: &str, server: SocketAddr, options: Value) {
        self.begin_to_connect(client, server, &options).await;
        let transport = options.get("transport").cloned().unwrap_or("websocket".into());
        self.gets(client, "connect", [transport]).await;
    }

    pub(crate) async fn begin_to_connect(&mut self, client: &str, server: SocketAddr, options: &Value) {
        let mut options = options.clone();
        (options["client"], options["url"]) = (client.into(), format!("http://{server}").into());
        self.0.write(&options.to_string()).await;
    }

    pub(crate) async fn emit(&mut self, client: &str, event: &str, data: impl Serialize) {
        self.0.write(&json!([client, event, data]).to_string()).await;
    }

    /// Emits an event, and returns the server's acknowledgement.
    pub(crate) async fn emit_with_ack(&mut self, client: &str, event: &str, data: impl Serialize) -> Value {
        let before = self.got(client, "answer").len();
        self.emit(client, event, data).await;
        let answer = || self.got(client, "answer").into_iter().skip(before).find(|answer| answer[0] == event);
        until(format_args!("an answer to {event} of {client}"), || answer().is_some()).await;
        answer().unwrap()[1].clone()
    }

    /// The data of all events with this name that a client has received so far.
    pub(crate) fn got(&self, client: &str, event: &str) -> Vec<Value> {
        let lines = self.0.lines_from(0).into_iter().map(|line| serde_json::from_str(&line).unwrap());
        let mut lines: Vec<Vec<Value>> = lines.collect();
        lines.retain(|line| line[0] == client && line[1] == event);
        lines.into_iter().map(|mut line| line.split_off(2).into()).collect()
    }

    /// Waits until a client has received an event with this data.
    pub(crate) async fn gets(&self, client: &str, event: &str, data: impl Serialize) {
        let data = json!(data);
        until(format_args!("{client} gets {event} {data}"), || self.got(client, event).contains(&data)).await;
    }
}

#[derive(Deserialize, Serialize)]
struct Message {
    text: String,
    data: Bytes,
}

/// An in-process server that broadcasts each client's messages to the rest of the lobby.
async fn serve(id: &str, secret: &ClusterSecret, seed: Option<&Node>) -> (Node, SocketAddr) {
    let builder = Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let node = builder.seeds(seed.map(Node::local_addr)).start().await.unwrap();
    let adapter = RoomcastAdapterCtr::new(&node);
    let builder = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter);
    let (layer, io) = builder.build_layer();
    let on_connect = async |socket: SocketRef| {
        socket.join("lobby");
        socket.on("say", async |socket: SocketRef, Data(message): Data<Message>| {
            socket.to("lobby").emit("said", &message).await.unwrap();
        });
        socket.emit("joined", "lobby").unwrap();
    };
    io.ns("/", on_connect).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().layer(layer)).await });
    (node, addr)
}

/// Each client is in 2,000 of the 50,000 rooms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_thousands_of_rooms_comes_once() {
    let Some(mut clients) = Clients::start() else { return };
    let secret = ClusterSecret::generate().unwrap();
    let (a, on_a) = serve("a", &secret, None).await;
    let (_b, on_b) = serve("b", &secret, Some(&a)).await;
    for (client, server) in [("ann", on_a), ("bob", on_b)] {
        clients.connect(client, server, json!({})).await;
        clients.gets(client, "joined", ["lobby"]).await;
    }
    let rooms: Vec<String> = (0..50_000).map(|room| format!("room-{room}")).collect();
    let main = a.namespace("/").unwrap();
    main.all().join(&rooms[..2_000]).unwrap();
    main.to(&rooms).emit_event("said", "one").unwrap();
    main.to("lobby").except(&rooms).emit_event("said", "for nobody").unwrap();
    let too_many = vec!["lobby"; 65_537];
    assert!(main.to(too_many).emit_event("said", "too much").is_err());
    assert!(main.to("lobby").emit_event("large", &"too much".repeat(2 << 20)).is_err());
    main.to("lobby").emit_event("said", "two").unwrap();
    for client in ["ann", "bob"] {
        clients.gets(client, "said", ["two"]).await;
        assert_eq!(clients.got(client, "said"), [json!(["one"]), json!(["two"])]);
    }
}

/// The new server finds its peers through `a`, and `b` learns of it only from the new server itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_a_server_that_has_just_started_misses_nothing() {
    let Some(mut clients) = Clients::start() else { return };
    let secret = ClusterSecret::generate().unwrap();
    let (a, _) = serve("a", &secret, None).await;
    let (_b, on_b) = serve("b", &secret, Some(&a)).await;
    clients.connect("ann", on_b, json!({})).await;
    for round in 0..5 {
        let name = format!("new {round}");
        let (node, addr) = serve(&name.replace(' ', "-"), &secret, Some(&a)).await;
        clients.connect(&name, addr, json!({})).await;
        clients.gets(&name, "joined", ["lobby"]).await;
        let message = json!({ "text": name, "data": { "bytes": "" } });
        clients.emit("ann", "say", &message).await;
        clients.gets(&name, "said", [message]).await;
        node.drain().await;
    }
}

/// Clients emit several messages as soon as they are connected. Asserts that a listener receives all of them, in order.
pub(crate) async fn assert_all_received_in_order(clients: &mut Clients, listener: &str, server: SocketAddr) {
    assert_received_in_order(clients, listener, server, &vec![json!("websocket"); 40], 8).await;
}

/// There is one speaker for each of the `transports`.
async fn assert_received_in_order(
    clients: &mut Clients,
    listener: &str,
    server: SocketAddr,
    transports: &[Value],
    messages: usize,
) {
    clients.connect(listener, server, json!({})).await;
    let said = |speaker: usize| (0..messages).map(move |number| format!("{speaker}: {number}"));
    for (speaker, transport) in transports.iter().enumerate() {
        let first: Vec<Value> = said(speaker).map(|text| json!(["say", text])).collect();
        // Concurrently, to put the server under load.
        let name = format!("{listener} {speaker}");
        clients.begin_to_connect(&name, server, &json!({ "first": first, "transport": transport })).await;
    }
    let received = || -> Vec<String> {
        clients.got(listener, "said").iter().map(|text| text[0].as_str().unwrap().to_owned()).collect()
    };
    until(format_args!("{listener} hears all"), || received().len() == transports.len() * messages).await;
    let received = received();
    for speaker in 0..transports.len() {
        let of_speaker = received.iter().filter(|text| text.starts_with(&format!("{speaker}: ")));
        assert!(of_speaker.eq(&said(speaker).collect::<Vec<_>>()), "{listener}: {received:?}");
    }
}

/// Clients receive the connect packet before the connect handler runs, and asynchronous handlers overtake each other. `hello` and the
/// server of the crate's page avoid both problems with `prepare` and `ordered`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_hello_and_tutorial_servers_handle_early_events_in_order() {
    let Some(mut clients) = Clients::start() else { return };
    let mut command = Command::new(processes::hello());
    command.env("HTTP", "127.0.0.1:0").env("ROOMCAST_ID", "hello");
    let hello = Process::spawn("hello", command);
    let addr = hello.line("hello serves clients on http://").await.parse().unwrap();
    assert_all_received_in_order(&mut clients, "hello", addr).await;

    // Slows the server down: a client that got the connect packet too early would emit before any handler is registered.
    let join = "socket.join(\"lobby\");";
    assert!(short_server().contains(join));
    let slow = "tokio::time::sleep(std::time::Duration::from_millis(100)).await;";
    let (_server, addr) = run("slow-start", &short_server().replace(join, &format!("{slow} {join}"))).await;
    assert_all_received_in_order(&mut clients, "README", addr).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_short_server_delivers_3000_messages_in_order() {
    let Some(mut clients) = Clients::start() else { return };
    let (_server, addr) = run("short-server", &short_server()).await;
    let transports = [json!(["polling", "websocket"]), json!("websocket"), json!("polling")];
    let transports: Vec<Value> = transports.into_iter().cycle().take(15).collect();
    assert_received_in_order(&mut clients, "short", addr, &transports, 200).await;
}

/// The server of the crate's page, on a free port.
fn short_server() -> String {
    block("src/README.md", "rust", "#[tokio::main]").replace("0.0.0.0:3000", "127.0.0.1:0")
}

/// Compiles and starts a program that calls `Server::listen`.
async fn run(name: &str, code: &str) -> (Process, SocketAddr) {
    let folder = folder(name);
    let (file, program) = (folder.join("main.rs"), folder.join("main"));
    std::fs::write(&file, code).unwrap();
    rustc(&file, &program, &[]);
    let mut command = Command::new(program);
    command.env("NO_COLOR", "1");
    let server = Process::spawn(name, command);
    let address = || {
        let line = server.lines_from(0).into_iter().find(|line| line.contains("listening for clients"))?;
        Some(line.split_once("address=")?.1.parse().unwrap())
    };
    until("the server listens", || address().is_some()).await;
    std::fs::remove_dir_all(folder).unwrap();
    let address = address().unwrap();
    (server, address)
}

/// A stopped process acts as a client that does not read: its TCP connection stays open.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_does_not_read_is_disconnected_and_its_memory_freed() {
    let (Some(mut clients), Some(mut stuck)) = (Clients::start(), Clients::start()) else { return };
    let node = Node::builder().id("a").start().await.unwrap();
    let adapter = RoomcastAdapterCtr::new(&node);
    let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
    io.ns("/", async || {}).await.unwrap();
    // engineioxide keeps a session's request alive as long as the session's send buffer.
    let sessions = Arc::<Mutex<Vec<Weak<()>>>>::default();
    let kept = Arc::clone(&sessions);
    let app = axum::Router::new().layer(layer).layer(map_request(move |mut request: Request| {
        let session = Arc::new(());
        kept.lock().unwrap().push(Arc::downgrade(&session));
        request.extensions_mut().insert(session);
        ready(request)
    }));
    let connections = Connections::of(&node).write_timeout(Duration::from_secs(1));
    let listener = connections.listener(TcpListener::bind("127.0.0.1:0").await.unwrap());
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await });

    let is_kept = || sessions.lock().unwrap().iter().any(|session| session.upgrade().is_some());
    stuck.connect("bob", addr, json!({})).await;
    assert!(is_kept());
    stuck.0.signal("STOP").await;
    // More than the kernel's socket buffers hold.
    let text = "x".repeat(1 << 20);
    for _ in 0..64 {
        match io.emit("said", &text).await {
            // On a busy machine, the write timeout passes during this loop. socketioxide then reports the socket that is closing.
            Err(BroadcastError::Socket(errors)) if matches!(errors[..], [SocketError::Closed]) => break,
            emitted => emitted.unwrap(),
        }
    }
    until("nothing is left of the client", || io.sockets().is_empty() && !is_kept()).await;
    assert_eq!(connections.count(), 0);
    assert_eq!(Report::collect(&node).counters["stuck_clients"], 1);

    clients.connect("ann", addr, json!({})).await;
    io.emit("said", "hello").await.unwrap();
    clients.gets("ann", "said", ["hello"]).await;
    stuck.0.signal("CONT").await;
}

/// The client's session is on another server. If the WebSocket closes in the middle of the upgrade, the official client does not fall back
/// to long-polling, and notices only when a ping is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_lets_a_forwarded_websocket_upgrade_finish() {
    let Some(mut clients) = Clients::start() else { return };
    let secret = ClusterSecret::generate().unwrap();
    let serve = async |id: &str, seeds: Vec<SocketAddr>| {
        let builder = Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
        let node = builder.seeds(seeds).start().await.unwrap();
        let adapter = RoomcastAdapterCtr::new(&node);
        let never = Duration::from_secs(3600);
        let builder = SocketIo::builder().ping_interval(never).with_adapter::<RoomcastAdapter<_>>(adapter);
        let (layer, io) = builder.build_layer();
        io.ns("/", async || {}).await.unwrap();
        // The upgrade waits for the response to the last request.
        let app = axum::Router::new().layer(layer).layer(any_server(&node)).layer(map_response(slowly));
        let connections = Connections::of(&node);
        let listener = connections.listener(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, app).await });
        (node, connections, addr)
    };
    let (stays, _connections, session) = serve("stays", Vec::new()).await;
    let (goes, connections, websocket) = serve("goes", vec![stays.local_addr()]).await;
    tokio::join!(stays.ready(), goes.ready());

    let options = json!({
        "transport": ["polling", "websocket"],
        "transportOptions": { "websocket": { "port": websocket.port() } },
    });
    clients.begin_to_connect("ann", session, &options).await;
    until("ann changes to a WebSocket", || !clients.got("ann", "upgrading").is_empty()).await;
    connections.stop_accepting();
    connections.close_in_slices(&goes).await;
    until("ann knows that her connection has ended", || !clients.got("ann", "disconnect").is_empty()).await;
}

async fn slowly(response: Response) -> Response {
    sleep(Duration::from_millis(100)).await;
    response
}
