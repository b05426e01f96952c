//! Between a Rust server's adapter and its client: upgrades, full buffers, and the end of sessions. `test_last_hop.py` has the official client.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use futures_util::{SinkExt, StreamExt};
use roomcast::connections::Connections;
use roomcast::socketioxide::{RoomcastAdapterCtr, SocketIo, SocketRef};
use roomcast::status::Report;
use roomcast::{Config, Node, any_server};
use roomcast_testing::{Client, Cluster};
use socketioxide::handler::ConnectHandler;
use socketioxide::{SendError, SocketError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::processes::{DEADLINE, until};

const BUFFER: usize = 128;
const BURST: usize = 10 * BUFFER;

#[tokio::test]
async fn an_upgrade_after_a_full_poll_loses_nothing() {
    for layers in [Layers::Usual, Layers::Asynchronous] {
        let server = Server::start(Config::default(), layers).await;
        let client = Polling::connect(server.addr, "").await;
        server.burst(BURST, 1000).await;
        let mut packets = client.poll().await;
        assert!(packets.len() < BUFFER - 20, "the response has reached its limit");
        client.upgrade(&mut packets, |packets| numbers(packets).last() == Some(&(BURST - 1))).await;
        assert_eq!(numbers(&packets), Vec::from_iter(0..BURST));
        assert_eq!(server.counter("client_drops"), 0);
    }
}

/// The client leaves the first ping unanswered, so engineioxide sends no other.
#[tokio::test]
async fn an_upgrade_during_a_burst_makes_up_for_the_ping_that_it_may_skip() {
    for (layers, pings) in [(Layers::FrequentPings, 1), (Layers::Usual, 0)] {
        let server = Server::start(Config::default(), layers).await;
        let client = Polling::connect(server.addr, "").await;
        server.burst(BURST, 1000).await;
        client.poll().await;
        let mut packets = Vec::new();
        client.upgrade(&mut packets, |packets| numbers(packets).last() == Some(&(BURST - 1))).await;
        assert_eq!(packets.iter().filter(|packet| *packet == "2").count(), pings);
    }
}

/// The client's last poll has waited, so the upgrade begins at once.
#[tokio::test]
async fn an_upgrade_finds_room_in_a_buffer_that_a_burst_has_filled() {
    let server = Server::start(Config::default(), Layers::Usual).await;
    let client = Polling::connect(server.addr, "").await;
    let (mut packets, ()) = tokio::join!(client.poll(), async {
        sleep(Duration::from_millis(50)).await;
        server.burst(BURST, 0).await;
    });
    client.upgrade(&mut packets, |packets| numbers(packets).last() == Some(&(BURST - 1))).await;
    assert_eq!(numbers(&packets), Vec::from_iter(0..BURST));
}

#[tokio::test]
async fn without_the_layer_a_replay_client_loses_nothing_in_an_upgrade_or_is_told() {
    let server = Server::start(Config::default(), Layers::None).await;
    let client = Polling::connect(server.addr, r#"{"roomcast":{"v":2}}"#).await;
    server.burst(300, 1000).await;
    let mut packets = client.poll().await;
    client.upgrade(&mut packets, |packets| numbers(packets).last() == Some(&299)).await;
    let is_told = packets.iter().any(|packet| packet.contains("unkept"));
    assert!(is_told || numbers(&packets) == Vec::from_iter(0..300), "{:?}", numbers(&packets));
}

/// The server has one thread, so it writes nothing during the burst.
#[tokio::test]
async fn a_burst_waits_and_a_direct_emit_does_not_overtake_it() {
    let mut server = Server::start(Config::default(), Layers::Usual).await;
    let client = Client::connect(server.addr).await;
    let socket = server.sockets.recv().await.unwrap();
    server.burst(BURST, 0).await;
    assert!(matches!(socket.emit("direct", &()), Err(SendError::Socket(SocketError::InternalChannelFull))));
    for number in 0..BURST {
        assert_eq!(client.next("said").await[1], number);
    }
    socket.emit("direct", &()).unwrap();
    client.next("direct").await;
}

#[tokio::test]
async fn a_full_buffer_leaves_room_for_a_ping_and_a_disconnect() {
    let mut server = Server::start(Config::default(), Layers::FrequentPings).await;
    let client = Polling::connect(server.addr, "").await;
    client.request("POST", "3").await;
    server.burst(BURST, 0).await;
    sleep(PING_INTERVAL * 3).await;
    server.io.to("lobby").disconnect().await.unwrap();
    server.io.emit("secret", &()).await.unwrap();
    let socket = server.sockets.recv().await.unwrap();
    until("it has waited long enough for the client", || !socket.connected()).await;
    let packets = client.poll().await;
    assert!(packets.contains(&"2".to_owned()), "{packets:?}");
    assert_eq!(packets.last().unwrap(), "41");
    assert_eq!(numbers(&packets).len() as u64 + server.counter("client_drops"), BURST as u64);
}

#[tokio::test]
async fn a_disconnect_follows_earlier_broadcasts() {
    let server = Server::start(Config::default(), Layers::Usual).await;
    let client = Polling::connect(server.addr, "").await;
    server.burst(BUFFER + 1, 0).await;
    server.io.to("lobby").disconnect().await.unwrap();
    server.burst(1, 0).await;
    let mut packets = Vec::new();
    while packets.last().is_none_or(|packet| packet != "41") {
        packets.extend(client.poll().await);
    }
    assert_eq!(numbers(&packets), Vec::from_iter(0..=BUFFER));
}

#[tokio::test]
async fn a_shutdown_waits_for_the_overflow_of_a_client_that_reads() {
    let server = Server::start(Config::default(), Layers::Usual).await;
    let url = format!("ws://{}/socket.io/?EIO=4&transport=websocket", server.addr);
    let (mut websocket, _) = client_async(url, TcpStream::connect(server.addr).await.unwrap()).await.unwrap();
    websocket.send(Message::text("40")).await.unwrap();
    while !websocket.next().await.unwrap().unwrap().into_text().unwrap().starts_with("40") {}
    server.burst(2 * BUFFER, 4000).await;
    let read = async {
        // The buffers of the system take what was sent, and the overflow waits for the client's pongs.
        sleep(Duration::from_millis(500)).await;
        let mut packets = Vec::new();
        while let Some(Ok(message)) = websocket.next().await {
            packets.extend(message.is_text().then(|| message.to_string()));
        }
        packets
    };
    let connections = Connections::all_of(&server.node).remove(0);
    let (packets, ()) = tokio::join!(read, connections.close_in_slices(&server.node));
    assert_eq!(numbers(&packets), Vec::from_iter(0..2 * BUFFER));
}

#[tokio::test]
async fn a_client_that_falls_too_far_behind_is_disconnected() {
    let mut config = Config::default();
    config.client_memory_bytes = 1 << 20;
    let mut server = Server::start(config, Layers::Usual).await;
    let _client = Polling::connect(server.addr, "").await;
    let socket = server.sockets.recv().await.unwrap();
    server.burst(BURST, 1000).await;
    until("it is disconnected", || !socket.connected()).await;
    assert_eq!((server.counter("slow_clients"), server.counter("client_drops")), (1, 0));
}

#[tokio::test]
async fn a_shutdown_runs_the_disconnect_handlers_of_all_transports() {
    let (started, mut addrs) = mpsc::unbounded_channel();
    let serve = async move |node: Node| {
        let is_ending = node.id().as_str() == "s1";
        let addr = Server::on(node, Layers::Usual).await.addr;
        is_ending.then(|| started.send(addr));
        addr
    };
    let mut cluster = Cluster::start(2, serve).await;
    let witness = cluster.client(0).await;
    let _websocket = cluster.client(1).await;
    let _polling = Polling::connect(addrs.recv().await.unwrap(), "").await;
    cluster.shut_down(1).await;
    for _ in 0..2 {
        witness.next("left").await;
    }
}

const PING_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Layers {
    Usual,
    /// With a middleware between `any_server` and socketioxide that waits.
    Asynchronous,
    FrequentPings,
    None,
}

struct Server {
    node: Node,
    io: SocketIo,
    addr: SocketAddr,
    sockets: mpsc::UnboundedReceiver<SocketRef>,
}

impl Server {
    async fn start(config: Config, layers: Layers) -> Self {
        Self::on(Node::builder().config(config).listen("127.0.0.1:0").start().await.unwrap(), layers).await
    }

    async fn on(node: Node, layers: Layers) -> Self {
        let ping_interval = if layers == Layers::FrequentPings { PING_INTERVAL } else { DEADLINE };
        let builder = RoomcastAdapterCtr::new(&node).keep_missed().into_builder().max_buffer_size(BUFFER);
        let (layer, io) = builder.ping_interval(ping_interval).ping_timeout(DEADLINE).build_layer();
        let (keep, sockets) = mpsc::unbounded_channel();
        let prepare = async move |socket: SocketRef| {
            socket.rejoin("lobby").await;
            socket.on_disconnect(async |socket: SocketRef| {
                // Longer than a shutdown waits for clients in general.
                sleep(Duration::from_millis(1500)).await;
                let _ = socket.to("lobby").emit("left", &()).await;
            });
            let _ = keep.send(socket);
            Ok::<_, Infallible>(())
        };
        io.ns("/", (async |_: SocketRef| ()).with(prepare)).await.unwrap();
        let mut app = Router::new().layer(layer);
        if layers == Layers::Asynchronous {
            app = app.layer(from_fn(async |request: Request, next: Next| {
                // The handshake does not tell how long later requests take.
                let has_session = request.uri().query().is_some_and(|query| query.contains("sid="));
                sleep(Duration::from_millis(if has_session { 30 } else { 0 })).await;
                let response = next.run(request).await;
                tokio::task::yield_now().await;
                response
            }));
        }
        if layers != Layers::None {
            app = app.layer(any_server(&node));
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let listener = Connections::of(&node).listener(listener);
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self { node, io, addr, sockets }
    }

    async fn burst(&self, count: usize, bytes: usize) {
        for number in 0..count {
            self.io.to("lobby").emit("said", &("x".repeat(bytes), number)).await.unwrap();
        }
    }

    fn counter(&self, name: &str) -> u64 {
        Report::collect(&self.node).counters[name]
    }
}

/// A client that sends each request by hand.
pub(crate) struct Polling {
    addr: SocketAddr,
    query: String,
}

impl Polling {
    pub(crate) async fn open(addr: SocketAddr) -> Self {
        let mut client = Self { addr, query: "EIO=4".to_owned() };
        let open = client.request("GET", "").await;
        client.query += &format!("&sid={}", open.split('"').nth(3).unwrap());
        // Otherwise the first ping could come at any point of a test.
        assert_eq!(client.poll().await, ["2"]);
        client
    }

    pub(crate) async fn connect(addr: SocketAddr, auth: &str) -> Self {
        let client = Self::open(addr).await;
        client.request("POST", &format!("40{auth}")).await;
        while !client.poll().await.iter().any(|packet| packet.starts_with("40")) {}
        client
    }

    pub(crate) async fn request(&self, method: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.addr).await.unwrap();
        let (query, length) = (&self.query, body.len());
        let head = format!(
            "{method} /socket.io/?{query}&transport=polling HTTP/1.1\r\nhost: a\r\nconnection: close"
        );
        stream
            .write_all(format!("{head}\r\ncontent-length: {length}\r\n\r\n{body}").as_bytes())
            .await
            .unwrap();
        let mut response = String::new();
        timeout(DEADLINE, stream.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.len() < 512 << 10, "a ping could not pass this response on a slow link");
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    pub(crate) async fn poll(&self) -> Vec<String> {
        self.request("GET", "").await.split('\x1e').map(str::to_owned).collect()
    }

    pub(crate) async fn probe(&self) -> WebSocketStream<TcpStream> {
        let url = format!("ws://{}/socket.io/?{}&transport=websocket", self.addr, self.query);
        let (mut websocket, _) =
            client_async(url, TcpStream::connect(self.addr).await.unwrap()).await.unwrap();
        websocket.send(Message::text("2probe")).await.unwrap();
        assert_eq!(websocket.next().await.unwrap().unwrap(), Message::text("3probe"));
        websocket
    }

    /// Upgrades as the official client does, but begins to poll again only after a round trip. Then reads until it `has_all`.
    async fn upgrade(&self, packets: &mut Vec<String>, has_all: impl Fn(&[String]) -> bool) {
        let (probed, mut is_probed) = tokio::sync::oneshot::channel();
        let probe = async {
            let websocket = self.probe().await;
            probed.send(()).unwrap();
            websocket
        };
        let keep_polling = async {
            loop {
                sleep(Duration::from_millis(50)).await;
                if is_probed.try_recv().is_ok() {
                    break;
                }
                packets.extend(self.poll().await);
            }
        };
        let (mut websocket, ()) =
            timeout(DEADLINE, async { tokio::join!(probe, keep_polling) }).await.unwrap();
        websocket.send(Message::text("5")).await.unwrap();
        while !has_all(&packets[packets.len().saturating_sub(10)..]) {
            let message = timeout(DEADLINE, websocket.next()).await.unwrap().unwrap().unwrap();
            if let Message::Text(text) = message {
                packets.push(text.to_string());
            }
        }
    }
}

/// The last arguments of the events `said`.
pub(crate) fn numbers(packets: &[String]) -> Vec<usize> {
    let said = packets.iter().filter(|packet| packet.contains(r#""said""#));
    said.map(|packet| packet.trim_end_matches(']').rsplit(',').next().unwrap().parse().unwrap()).collect()
}
