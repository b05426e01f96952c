//! `Server`, `prepare` and `ordered`. `socketio_clients.rs` runs the server of the crate's page with the official client.

use std::error::Error;
use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;
use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex;
use roomcast::socketioxide::{AckSender, SocketIo, SocketRef, ordered, prepare};
use roomcast::{Keys, Node, Server};
use roomcast_testing::{Client, Cluster};
use serde_json::{Value, json};
use socketioxide::extract::{Data, Event};
use socketioxide::handler::ConnectHandler;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::processes;
use crate::socketio_clients::Clients;

/// Long enough for a client that was connected too early to notice it.
const SLOW_START: Duration = Duration::from_millis(50);
/// Shorter than the connect timeout of socketioxide.
const PATIENCE: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_keeps_the_order_with_any_number_of_extractors() {
    static HANDLED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let (io, addr) = start().await;
    let on_connect = async |socket: SocketRef| {
        socket.on("none", ordered(async || HANDLED.lock().push("none".to_owned())));
        socket.on("one", ordered(async |Data::<u32>(number)| HANDLED.lock().push(format!("one {number}"))));
        let many = async |_: SocketRef, _: SocketIo, Event(name), Data::<u32>(number), ack: AckSender| {
            HANDLED.lock().push(format!("{name} {number}"));
            ack.send(&()).unwrap();
        };
        socket.on("many", ordered(many));
    };
    io.ns("/", prepare(on_connect)).await.unwrap();

    let (client, mut expected) = (Client::connect(addr).await, Vec::new());
    for number in 0..500 {
        client.emit("none", ()).await;
        client.emit("one", number).await;
        client.emit("many", number).await;
        expected.extend(["none".to_owned(), format!("one {number}"), format!("many {number}")]);
    }
    client.emit("one", "an extractor rejects this").await;
    client.emit("many", "and this").await;
    client.emit_with_ack("many", 500).await;
    expected.push("many 500".to_owned());
    assert_eq!(*HANDLED.lock(), expected);
}

#[tokio::test]
async fn prepare_ends_before_the_connection_with_any_number_of_extractors() {
    static PREPARED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    async fn record(text: impl Into<String>) {
        sleep(SLOW_START).await;
        PREPARED.lock().push(text.into());
    }
    let (io, addr) = start().await;
    io.ns("/none", prepare(async || record("/none").await)).await.unwrap();
    io.ns("/one", prepare(async |socket: SocketRef| record(socket.ns()).await)).await.unwrap();
    let many = async |_: SocketIo, _: SocketRef, Data::<Login>(login)| record(login.name).await;
    io.ns("/many", prepare(many)).await.unwrap();

    for namespace in ["/none", "/one", "/many"] {
        Client::connect_with(addr, namespace, json!({ "name": namespace })).await.unwrap();
        assert_eq!(std::mem::take(&mut *PREPARED.lock()), [namespace]);
    }
    assert!(Client::connect_with(addr, "/many", json!({ "name": 1 })).await.is_err());
    assert!(PREPARED.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emits_of_prepare_arrive_first_and_on_connect_gets_broadcasts() {
    let (io, addr) = start().await;
    let on_connect = async |socket: SocketRef| {
        socket.join("lobby");
        socket.on_connect(async |socket| socket.emit("said", "third").unwrap());
        socket.on_connect(async |socket| {
            socket.within("lobby").emit("said", "fourth").await.unwrap();
            socket.on_connect(async |socket| socket.emit("said", "at once").unwrap());
        });
        socket.emit("said", "first").unwrap();
        sleep(SLOW_START).await;
        socket.emit("said", "second").unwrap();
    };
    io.ns("/", prepare(on_connect)).await.unwrap();
    let client = Client::connect(addr).await;
    for text in ["first", "second", "third", "fourth", "at once"] {
        assert_eq!(client.next("said").await, text);
    }
}

#[tokio::test]
async fn a_room_that_prepare_has_rejoined_is_live_when_the_client_connects() {
    let Some(mut clients) = Clients::start() else { return };
    let server = Server::builder().node(Node::builder().start().await.unwrap()).keep_missed();
    let (io, addr) = serve(server.start().await.unwrap()).await;
    let on_connect = async |socket: SocketRef| {
        socket.rejoin("lobby").await;
        socket.emit("said", "welcome").unwrap();
        socket.within("lobby").emit("said", "from the log").await.unwrap();
        socket.on_connect(async |socket| {
            socket.within("lobby").emit("said", "to the room").await.unwrap();
            socket.emit("said", "to the socket").unwrap();
        });
    };
    io.ns("/", prepare(on_connect)).await.unwrap();
    let options = json!({ "transport": ["polling", "websocket"], "replay": true });
    clients.begin_to_connect("ann", addr, &options).await;
    let expected = ["welcome", "from the log", "to the room", "to the socket"].map(|text| json!([text]));
    processes::until("ann has all", || clients.got("ann", "said").len() == expected.len()).await;
    assert_eq!(clients.got("ann", "said"), expected);
}

#[tokio::test]
async fn emits_of_prepare_fail_beyond_half_of_the_buffer() {
    let (io, addr) = start().await;
    let on_connect = async |socket: SocketRef| {
        let accepted = (0..5000).take_while(|number| socket.emit("number", number).is_ok()).count();
        socket.on_connect(async move |socket| socket.emit("accepted", &accepted).unwrap());
    };
    io.ns("/", prepare(on_connect)).await.unwrap();
    let client = Client::connect(addr).await;
    for number in 0..2048 {
        assert_eq!(client.next("number").await, number);
    }
    assert_eq!(client.next("accepted").await, 2048);
}

#[tokio::test]
async fn a_disconnect_in_prepare_follows_its_emits() {
    let (io, addr) = start().await;
    let (left, mut departures) = mpsc::unbounded_channel();
    let on_connect = async move |socket: SocketRef| {
        socket.join("lobby");
        socket.on_disconnect(async move || left.send(()).unwrap());
        socket.on_connect(async |socket| socket.emit("said", "welcome").unwrap());
        socket.emit("said", "the table is full").unwrap();
        socket.disconnect().unwrap();
    };
    io.ns("/", prepare(on_connect)).await.unwrap();
    let mut session = open_session(addr, "").await;
    assert!(next_packet(&mut session).await.starts_with("40"));
    assert_eq!(next_packet(&mut session).await, r#"42["said","the table is full"]"#);
    assert_eq!(next_packet(&mut session).await, "41");
    departures.recv().await.unwrap();
    assert!(io.fetch_sockets().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_client_that_leaves_during_prepare_gets_its_disconnect_handler_with_its_rooms() {
    let (io, addr) = start().await;
    let (step, mut steps) = mpsc::unbounded_channel();
    let on_connect = async move |socket: SocketRef| {
        socket.join("lobby");
        step.send(socket.rooms()).unwrap();
        socket.on_disconnect(async move |socket: SocketRef| step.send(socket.rooms()).unwrap());
        socket.closed().await;
        socket.join("hall");
    };
    io.ns("/", prepare(on_connect)).await.unwrap();
    let session = open_session(addr, "").await;
    assert_eq!(steps.recv().await.unwrap(), ["lobby"]);
    drop(session);
    assert_eq!(timeout(PATIENCE, steps.recv()).await.unwrap().unwrap(), ["lobby", "hall"]);
    assert_eq!(io.rooms().await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn a_client_that_leaves_during_prepare_gets_the_disconnect_handler_of_its_middleware_once() {
    let (io, addr) = start().await;
    let (step, mut steps) = mpsc::unbounded_channel();
    let began = step.clone();
    let on_connect = async move |socket: SocketRef| {
        began.send("prepare").unwrap();
        socket.closed().await;
    };
    let middleware = async move |socket: SocketRef| {
        socket.on_disconnect(async move || step.send("disconnect").unwrap());
        Ok::<_, std::convert::Infallible>(())
    };
    io.ns("/", prepare(on_connect).with(middleware)).await.unwrap();
    let session = open_session(addr, "").await;
    assert_eq!(steps.recv().await.unwrap(), "prepare");
    drop(session);
    assert_eq!(timeout(PATIENCE, steps.recv()).await.unwrap().unwrap(), "disconnect");
    assert!(timeout(Duration::from_millis(100), steps.recv()).await.is_err());
}

#[tokio::test]
async fn a_panic_in_prepare_refuses_the_client() {
    let (io, addr) = start().await;
    io.ns("/", prepare(async |Data::<Login>(login)| assert_eq!(login.name, "ann"))).await.unwrap();
    let refusal = Client::connect_with(addr, "/", json!({ "name": "eve" })).await.err();
    assert_eq!(refusal, Some(json!({ "message": "the connect handler has panicked" })));
}

/// socketioxide keeps the session of a refused client for 45 s, and that of a captured socket for good.
#[tokio::test]
async fn a_key_becomes_idle_after_its_clients_and_their_handlers() {
    let (step, mut steps) = mpsc::unbounded_channel();
    let server = Server::builder().node(Node::builder().start().await.unwrap()).start().await.unwrap();
    let released = step.clone();
    let on_release = async move |key: String, _| Ok(released.send(format!("released {key}"))?);
    Keys::builder(on_release).key_of_parameter("game").idle_time(SLOW_START).start(server.node()).unwrap();
    let (io, addr) = serve(server).await;
    let on_connect = async move |socket: SocketRef| {
        let captured = socket.clone();
        let work = async move || {
            step.send("began".to_owned()).unwrap();
            sleep(20 * SLOW_START).await;
            step.send("ended".to_owned()).unwrap();
        };
        socket.on("work", ordered(work));
        socket.on("ping", ordered(async move || captured.emit("pong", &()).unwrap()));
    };
    let auth = async |socket: SocketRef| {
        if socket.req_parts().uri.to_string().contains("refused") { Err("refused") } else { Ok(()) }
    };
    io.ns("/", prepare(on_connect).with(auth)).await.unwrap();
    let mut next = async || timeout(PATIENCE, steps.recv()).await.unwrap().unwrap();

    let mut refused = open_session(addr, "&game=refused").await;
    assert!(next_packet(&mut refused).await.starts_with("44"));
    drop(refused);
    assert_eq!(next().await, "released refused");

    let mut player = open_session(addr, "&game=chess").await;
    assert!(next_packet(&mut player).await.starts_with("40"));
    player.send(r#"42["work"]"#.into()).await.unwrap();
    assert_eq!(next().await, "began");
    drop(player);
    assert_eq!([next().await, next().await], ["ended", "released chess"]);
}

#[tokio::test]
async fn a_middleware_refuses_before_prepare_runs() {
    static PREPARED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let (io, addr) = start().await;
    let auth = async |Data::<Login>(login)| if login.name == "ann" { Ok(()) } else { Err("unknown user") };
    let on_connect = async |Data::<Login>(login)| PREPARED.lock().push(login.name);
    io.ns("/", prepare(on_connect).with(auth)).await.unwrap();

    let refusal = Client::connect_with(addr, "/", json!({ "name": "eve" })).await.err();
    assert_eq!(refusal, Some(json!({ "message": "unknown user" })));
    Client::connect_with(addr, "/", json!({ "name": "ann" })).await.unwrap();
    assert_eq!(*PREPARED.lock(), ["ann"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_handler_can_register_handlers() {
    let (io, addr) = start().await;
    let login = async |socket: SocketRef, ack: AckSender| {
        socket.on("ask", ordered(async |socket: SocketRef| socket.emit("handled", "ask").unwrap()));
        socket.on_fallback(ordered(async |socket: SocketRef| socket.emit("handled", "other").unwrap()));
        ack.send(&()).unwrap();
    };
    io.ns("/", prepare(async move |socket: SocketRef| socket.on("login", ordered(login)))).await.unwrap();
    let client = Client::connect(addr).await;
    client.emit_with_ack("login", ()).await;
    // The handlers take effect a moment later.
    for event in ["ask", "other"] {
        let repeat = async {
            loop {
                client.emit(event, ()).await;
                sleep(Duration::from_millis(10)).await;
            }
        };
        let handled = async { while client.next("handled").await != event {} };
        tokio::select! {
            () = handled => {}
            () = repeat => {}
        }
    }
}

#[tokio::test]
async fn routes_share_the_port_and_wrap_covers_socketio() {
    let mark = async |mut response: Response| {
        *response.status_mut() = axum::http::StatusCode::ACCEPTED;
        response
    };
    let server = Server::builder().node(Node::builder().start().await.unwrap());
    let server = server.socketio(|io| io.req_path("/live")).start().await.unwrap();
    let server = server
        .routes(Router::new().route("/a", get(async || "first")))
        .wrap(move |app| app.layer(map_response(mark)))
        .routes(Router::new().route("/b", get(async || "second")));
    let (_, addr) = serve(server).await;

    assert_eq!(processes::get(addr, "/a").await, (202, "first".to_owned()));
    assert_eq!(processes::get(addr, "/b").await, (202, "second".to_owned()));
    let (status, open) = processes::get(addr, "/live/?EIO=4&transport=polling").await;
    assert!(status == 202 && open.starts_with("0{"), "{status} {open}");
}

#[tokio::test]
async fn listen_names_an_address_that_is_in_use() {
    let (_, addr) = start().await;
    let server = Server::builder().node(Node::builder().start().await.unwrap()).start().await.unwrap();
    let error = server.listen(addr).await.unwrap_err();
    assert!(error.to_string().starts_with(&format!("cannot listen on {addr}: ")), "{error}");
}

#[tokio::test]
async fn keep_missed_replays_at_another_server() {
    async fn chat(node: Node, listener: TcpListener) -> Result<(), Box<dyn Error>> {
        let server = Server::builder().node(node).keep_missed().start().await?;
        let say = async |socket: SocketRef, Data::<Value>(text), ack: AckSender| {
            socket.to("lobby").emit("said", &text).await.unwrap();
            ack.send(&()).unwrap();
        };
        let on_connect = async move |socket: SocketRef| {
            socket.rejoin("lobby").await;
            socket.on("say", ordered(say));
        };
        server.io().ns("/", prepare(on_connect)).await?;
        Ok(server.serve(listener).await?)
    }
    let mut cluster = Cluster::serve(2, chat).await;
    let (ann, bob) = (cluster.client(0).await, cluster.browser(0).await);
    ann.emit("say", "before").await;
    assert_eq!(bob.next("said").await, "before");
    bob.go_offline().await;
    ann.emit_with_ack("say", "missed").await;
    bob.reconnect(1).await;
    assert_eq!(bob.verdict("lobby").await, "complete");
    assert_eq!(bob.next("said").await, "missed");
}

#[derive(serde::Deserialize)]
struct Login {
    name: String,
}

type Session = WebSocketStream<TcpStream>;

/// A WebSocket that has asked to connect.
async fn open_session(addr: SocketAddr, query: &str) -> Session {
    let url = format!("ws://{addr}/socket.io/?EIO=4&transport=websocket{query}");
    let (mut session, _) = client_async(url, TcpStream::connect(addr).await.unwrap()).await.unwrap();
    session.send("40".into()).await.unwrap();
    session
}

/// The next packet of Socket.IO.
async fn next_packet(session: &mut Session) -> String {
    loop {
        let packet = session.next().await.unwrap().unwrap().to_string();
        if packet.starts_with('4') {
            return packet;
        }
    }
}

async fn start() -> (SocketIo, SocketAddr) {
    start_on(Node::builder().start().await.unwrap()).await
}

pub(crate) async fn start_on(node: Node) -> (SocketIo, SocketAddr) {
    serve(Server::builder().node(node).start().await.unwrap()).await
}

async fn serve(server: Server) -> (SocketIo, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (io, addr) = (server.io().clone(), listener.local_addr().unwrap());
    tokio::spawn(server.serve(listener).with_graceful_shutdown(pending()).into_future());
    (io, addr)
}
