//! The extractor in a real Socket.IO server, whose clients use polling. These tests also fail if socketioxide renames the files by
//! which `get_local` recognises its callers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use ::socketioxide::SocketIo;
use ::socketioxide::extract::{AckSender, Data};
use ::socketioxide::handler::ConnectHandler;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::super::{Adapter, RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use crate::adapters::native::Namespace;
use crate::base::ids;
use crate::engine::tests::{server, wanted};
use crate::engine::{Engine, everyone};
use crate::quic::wire::PayloadKind;

type RawSocketRef = ::socketioxide::extract::SocketRef<Adapter>;

pub(super) struct Server {
    pub(super) engine: Arc<Engine>,
    addr: std::net::SocketAddr,
    pub(super) io: SocketIo<Adapter>,
}

impl Server {
    pub(super) async fn start() -> Self {
        Self::with(|ctr| ctr).await
    }

    pub(super) async fn with(configure: fn(RoomcastAdapterCtr) -> RoomcastAdapterCtr) -> Self {
        let engine = server("a", 100, 100);
        let ctr = configure(RoomcastAdapterCtr::with_engine(&engine));
        // No ping timeout may clean up what the adapter has left behind.
        let builder = SocketIo::builder().ping_interval(Duration::from_secs(600));
        let (layer, io) = builder.with_adapter::<RoomcastAdapter<_>>(ctr).build_layer();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let app = axum::Router::new().layer(layer);
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self { engine, addr, io }
    }

    /// Waits until the server advertises exactly these rooms of a namespace to its peers.
    pub(super) async fn until_wanted(&self, ns: &str, rooms: &[&str]) {
        let ns = ids::NamespaceId::new(ns).unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        let all = ["lobby", "hall", "late", "moved"].map(|room| (room, ns.room(room)));
        loop {
            let wanted = wanted(&self.engine).0;
            let here = all.iter().filter(|(_, key)| wanted.contains(key)).map(|(room, _)| *room);
            let here: Vec<&str> = here.collect();
            if here == rooms {
                return;
            }
            assert!(Instant::now() < deadline, "{here:?} instead of {rooms:?}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    fn wants_everything(&self) -> bool {
        !wanted(&self.engine).1.is_empty()
    }
}

/// A client of one server.
pub(super) struct Client {
    addr: std::net::SocketAddr,
    path: String,
}

impl Client {
    pub(super) async fn connect(server: &Server) -> Self {
        Self::with_auth(server, "").await
    }

    async fn with_auth(server: &Server, auth: &str) -> Self {
        let mut client = Self { addr: server.addr, path: "/socket.io/?EIO=4&transport=polling".to_owned() };
        let open = client.http("GET", "").await;
        let sid = open.split("\"sid\":\"").nth(1).unwrap().split('"').next().unwrap();
        client.path = format!("{}&sid={sid}", client.path);
        // The first ping comes within a millisecond, and would end a session whose buffer a test has filled by then.
        assert_eq!(client.receive().await, "2");
        client.send(&format!("3\x1e40{auth}")).await;
        client
    }

    pub(super) async fn send(&self, packet: &str) {
        assert_eq!(self.http("POST", packet).await, "ok");
    }

    pub(super) async fn receive(&self) -> String {
        let packets = self.http("GET", "").await;
        assert!(packets.starts_with(char::is_numeric), "the session has ended: {packets}");
        packets
    }

    async fn receive_until(&self, text: &str) -> String {
        let mut packets = String::new();
        while !packets.contains(text) {
            packets += &timeout(Duration::from_secs(30), self.receive()).await.expect(&packets);
        }
        packets
    }

    pub(super) async fn http(&self, method: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.addr).await.unwrap();
        let (path, length) = (&self.path, body.len());
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }
}

async fn on_connect(socket: SocketRef) {
    socket.join("lobby");
    socket.on("join", async |socket: SocketRef, Data::<String>(room), ack: AckSender<Adapter>| {
        socket.join(room);
        ack.send(&socket.rooms().len()).ok();
    });
    socket.on("leave", async |socket: SocketRef, Data::<String>(room), ack: AckSender<Adapter>| {
        socket.leave(room);
        ack.send(&socket.rooms().len()).ok();
    });
    socket.on("leave_all", async |socket: SocketRef| socket.leave_all());
    socket.on("raw", async |socket: RawSocketRef| socket.join("hall"));
    socket.on("bye", async |socket: SocketRef| _ = socket.disconnect());
}

#[tokio::test]
async fn rooms_are_advertised_while_a_socket_is_in_them() {
    let server = Server::start().await;
    server.io.ns("/", on_connect).await.unwrap();
    let (first, second) = (Client::connect(&server).await, Client::connect(&server).await);
    server.until_wanted("/", &["lobby"]).await;
    first.receive().await;
    first.send(r#"420["join","hall"]"#).await;
    assert!(first.receive().await.contains("430[2]"));
    server.until_wanted("/", &["lobby", "hall"]).await;
    first.send(r#"421["leave","hall"]"#).await;
    assert!(first.receive().await.contains("431[1]"));
    server.until_wanted("/", &["lobby"]).await;
    // The adapter moves sockets, without the extractor.
    assert_eq!(server.io.local().sockets().len(), 2);
    server.io.local().join("moved").await.unwrap();
    server.until_wanted("/", &["lobby", "moved"]).await;

    // The server disconnects one socket, and the other one leaves all rooms. Then a client reconnects, and disconnects again.
    first.send(r#"42["bye"]"#).await;
    second.send(r#"42["leave_all"]"#).await;
    server.until_wanted("/", &[]).await;
    first.send("40").await;
    server.until_wanted("/", &["lobby"]).await;
    first.send("41").await;
    server.until_wanted("/", &[]).await;

    assert!(!server.wants_everything(), "none of this bypasses the extractor");
    second.send(r#"42["raw"]"#).await;
    while !server.wants_everything() {
        sleep(Duration::from_millis(5)).await;
    }
    server.io.delete_ns("/");
    assert_eq!(wanted(&server.engine).0, []);
}

#[tokio::test]
async fn a_socket_that_is_refused_or_has_gone_leaves_nothing_behind() {
    let server = Server::start().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let connect = async move |socket: SocketRef| {
        socket.set_data("user-1").unwrap();
        assert!(socket.set_data(vec![0; 16_385]).is_err());
        socket.join("lobby");
        sender.send((socket.id, socket.data())).await.ok();
        while socket.connected() || !socket.rooms().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        // socketioxide has removed its rooms.
        socket.join("late");
        sender.send((socket.id, format!("{:?}", socket.rooms()).into())).await.ok();
    };
    server.io.ns("/", connect).await.unwrap();
    let refuse = async |socket: SocketRef| {
        socket.join("hall");
        Err::<(), _>(std::io::Error::other("refused"))
    };
    server.io.ns("/refused", (async || ()).with(refuse)).await.unwrap();

    let client = Client::connect(&server).await;
    assert_eq!(receiver.recv().await.unwrap().1, "user-1");
    client.receive().await;
    client.send("40/refused,").await;
    assert!(client.receive().await.contains("refused"));
    server.until_wanted("/refused", &[]).await;
    client.send("41").await;
    assert_eq!(receiver.recv().await.unwrap().1, "[]");
    server.until_wanted("/", &[]).await;
    assert!(!server.wants_everything());
}

/// A middleware queries a database, and the client disconnects before the result arrives.
#[tokio::test]
async fn a_socket_from_a_middleware_joins_nothing_when_it_has_gone() {
    let server = Server::start().await;
    let (keep, mut kept) = tokio::sync::mpsc::channel(1);
    let prepare = async move |socket: SocketRef| keep.send(socket).await;
    server.io.ns("/", (async |_: SocketRef| ()).with(prepare)).await.unwrap();
    let client = Client::connect(&server).await;
    client.receive().await;
    client.send("41").await;
    let socket = kept.recv().await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while !server.io.local().sockets().is_empty() {
        assert!(Instant::now() < deadline);
        sleep(Duration::from_millis(1)).await;
    }
    socket.join("late");
    assert!(socket.rooms().is_empty());
    server.until_wanted("/", &[]).await;
}

#[tokio::test]
async fn a_late_message_leaves_a_connecting_client_in_its_rooms() {
    let server = Server::start().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let both = Arc::new(tokio::sync::Barrier::new(2));
    let barrier = Arc::clone(&both);
    let prepare = async move |socket: SocketRef| {
        socket.join("lobby");
        barrier.wait().await;
        barrier.wait().await;
        sender.send(socket.rooms().len()).await
    };
    server.io.ns("/", (async || ()).with(prepare)).await.unwrap();
    let _client = Client::connect(&server).await;
    both.wait().await;
    let late = everyone("/", PayloadKind::SocketIoText);
    let from = server.engine.router.id.clone();
    server.engine.broadcast(&from, &late, &bytes::Bytes::from_static(br#"["said"]"#), Some(0), None);
    both.wait().await;
    assert_eq!(receiver.recv().await, Some(1));
}

#[tokio::test]
async fn a_disconnect_handler_can_leave_rooms_but_not_join_any() {
    let server = Server::start().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let connect = async move |socket: SocketRef| {
        socket.join(["lobby", "hall"]);
        socket.on_disconnect(async move |socket: SocketRef| {
            socket.join("late");
            socket.leave("hall");
            sender.send(socket.rooms()).await.ok();
        });
    };
    server.io.ns("/", connect).await.unwrap();
    let client = Client::connect(&server).await;
    client.receive().await;
    client.send("41").await;
    assert_eq!(receiver.recv().await.unwrap(), ["lobby"]);
    server.until_wanted("/", &[]).await;
}

/// As in Node.js, a socket is not listed while its disconnect handler runs, although socketioxide keeps it in its own lists until the
/// handler returns.
#[tokio::test]
async fn a_disconnecting_socket_keeps_its_rooms_but_is_not_counted() {
    let server = Server::start().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let connect = move |socket: SocketRef| {
        socket.join("lobby");
        let going = socket.clone();
        socket.on_disconnect(async move |io: SocketIo<Adapter>| {
            let listed = io.of(going.ns()).unwrap().to("lobby").fetch_sockets().await.unwrap().len();
            sender.send((going.rooms().len(), listed)).await.ok();
            // The handler runs until the test has counted.
            sender.closed().await;
        });
    };
    let prepare = connect.clone();
    let prepare = async move |socket: SocketRef| {
        prepare(socket);
        Ok::<_, Infallible>(())
    };
    server.io.ns("/", async move |socket: SocketRef| connect(socket)).await.unwrap();
    server.io.ns("/prepared", (async || ()).with(prepare)).await.unwrap();
    let (going, stays) = (Client::connect(&server).await, Client::connect(&server).await);
    for (ns, path) in [("/", ""), ("/prepared", "/prepared,")] {
        for client in [&going, &stays] {
            if ns != "/" {
                client.send(&format!("40{path}")).await;
            }
            client.receive().await;
        }
        let everyone = Namespace::open(&server.engine, ns).unwrap();
        let count = async || {
            let (rooms, sockets) = (everyone.rooms().await.unwrap(), everyone.all().sockets().await.unwrap());
            (everyone.to("lobby").count().await.unwrap().value, sockets.len(), rooms[0].1)
        };
        assert_eq!(count().await, (2, 2, 2), "{ns}");
        going.send(&format!("41{path}")).await;
        assert_eq!(receiver.recv().await, Some((1, 1)), "{ns}");
        assert_eq!(count().await, (1, 1, 1), "{ns}");
        // Presence counts the clients with this function.
        let adapters = server.engine.adapters.of(ns);
        assert_eq!(adapters.iter().map(|adapter| adapter.size("lobby")).sum::<u64>(), 1, "{ns}");
    }
}

#[tokio::test]
async fn a_panic_in_a_disconnect_handler_keeps_no_other_client_connected() {
    let server = Server::start().await;
    let connect = async |socket: SocketRef| {
        socket.on_disconnect(|| -> std::future::Ready<()> { panic!("as a test") });
    };
    server.io.ns("/", connect).await.unwrap();
    let clients = [Client::connect(&server).await, Client::connect(&server).await];
    for client in &clients {
        client.receive().await;
    }
    server.io.disconnect().await.unwrap();
    for client in &clients {
        assert!(client.receive().await.starts_with("41"), "a ping may follow");
    }
}

#[tokio::test]
async fn clients_can_be_disconnected_outside_of_a_runtime() {
    let server = Server::start().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let connect = async move |socket: SocketRef| {
        // Set before the join, which signals that the handler is installed.
        socket.on_disconnect(async move || _ = sender.send(()).await);
        socket.join("lobby");
    };
    server.io.ns("/", connect).await.unwrap();
    let client = Client::connect(&server).await;
    client.receive().await;
    server.until_wanted("/", &["lobby"]).await;
    let everyone = Namespace::open(&server.engine, "/").unwrap();
    std::thread::spawn(move || everyone.all().disconnect().unwrap()).join().unwrap();
    assert!(client.receive().await.starts_with("41"), "a ping may follow");
    assert_eq!(timeout(Duration::from_secs(30), receiver.recv()).await, Ok(Some(())));
    server.until_wanted("/", &[]).await;
}

#[tokio::test]
async fn a_socket_refuses_a_reserved_event() {
    let server = Server::start().await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let connect = async move |socket: SocketRef| {
        let emitted = socket.emit("disconnect", &1).map_err(|error| error.to_string());
        let with_ack =
            socket.emit_with_ack::<_, ()>("connect", &1).map(drop).map_err(|error| error.to_string());
        assert!(socket.emit("~rc", &1).is_err());
        assert!(socket.emit_with_ack::<_, ()>("~rc", &1).is_err());
        for name in ["~rc", "~rc.parser"] {
            assert!(socket.within(socket.id).emit(name, &1).await.is_err());
            assert!(socket.volatile().local().emit(name, &1).await.is_err());
            assert!(socket.broadcast().emit_with_ack::<_, ()>(name, &1).await.is_err());
        }
        socket.emit("connected", &1).unwrap();
        sender.send([emitted, with_ack]).await.ok();
    };
    server.io.ns("/", connect).await.unwrap();
    let client = Client::connect(&server).await;
    for (result, name) in receiver.recv().await.unwrap().into_iter().zip(["disconnect", "connect"]) {
        let error = result.unwrap_err();
        assert!(error.contains(name) && error.contains("is a reserved name"), "{error}");
    }
    let received = client.receive().await;
    let events = received.split('\x1e').filter(|packet| packet.starts_with("42"));
    assert_eq!(events.collect::<Vec<_>>(), [r#"42["connected",1]"#]);
}

/// Handlers can be written for any adapter.
async fn join_lobby<A: ::socketioxide::adapter::Adapter>(socket: SocketRef<A>) {
    socket.join("lobby");
}

#[tokio::test]
async fn a_dynamic_namespace_is_made_once() {
    let server = Server::start().await;
    server.io.ns("/", async || ()).await.unwrap();
    server.io.dyn_ns("/team/{id}", join_lobby).unwrap();
    let (first, second) = (Client::connect(&server).await, Client::connect(&server).await);
    tokio::join!(first.send("40/team/7,"), second.send("40/team/7,"));
    let both = || server.io.of("/team/7").map(|ns| ns.local().sockets().len());
    let deadline = Instant::now() + Duration::from_secs(30);
    while both() != Some(2) {
        assert!(Instant::now() < deadline, "{:?}", both());
        sleep(Duration::from_millis(5)).await;
    }
    server.until_wanted("/team/7", &["lobby"]).await;
}

/// Does not compile if `io.ns(..)` without `.await` causes no warning.
#[deny(unfulfilled_lint_expectations)]
#[tokio::test]
async fn a_namespace_that_nobody_awaits_is_a_warning() {
    let server = Server::start().await;
    #[expect(unused_must_use, reason = "the compiler has to see it")]
    server.io.ns("/", async || ());
    assert!(server.io.of("/").is_some(), "it is there all the same");
}

/// A value in a socket's extensions. While it is being cloned, other threads cannot change the extensions.
struct Slow(Arc<std::sync::Barrier>);

impl Clone for Slow {
    #[expect(
        clippy::disallowed_methods,
        reason = "nothing shows that the other thread waits for the extensions"
    )]
    fn clone(&self) -> Self {
        self.0.wait();
        std::thread::sleep(Duration::from_millis(100));
        Self(Arc::clone(&self.0))
    }
}

/// Two threads set a socket's data concurrently.
#[tokio::test]
async fn other_servers_see_the_data_of_the_socket() {
    let server = Server::start().await;
    let (keep, mut kept) = tokio::sync::mpsc::unbounded_channel();
    server.io.ns("/", async move |socket: SocketRef| drop(keep.send(socket))).await.unwrap();
    let _client = Client::connect(&server).await;
    let (socket, cloning) = (kept.recv().await.unwrap(), Arc::new(std::sync::Barrier::new(2)));
    socket.extensions.insert(Slow(Arc::clone(&cloning)));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            cloning.wait();
            socket.set_data("ann").unwrap();
        });
        socket.extensions.get::<Slow>();
        socket.set_data("bob").unwrap();
    });
    let sockets = Namespace::open(&server.engine, "/").unwrap().all().sockets().await.unwrap().value;
    assert_eq!(sockets[0].data, socket.data());
}

/// The handler of an earlier socket is still running when its client reconnects.
#[tokio::test]
async fn a_socket_that_has_gone_changes_nothing_for_the_next_one() {
    let server = Server::start().await;
    let (keep, mut kept) = tokio::sync::mpsc::unbounded_channel();
    server.io.ns("/", async move |socket: SocketRef| drop(keep.send(socket))).await.unwrap();
    let client = Client::connect(&server).await;
    client.receive().await;
    client.send("41").await;
    client.send("40").await;
    let (earlier, socket) = (kept.recv().await.unwrap(), kept.recv().await.unwrap());
    assert_ne!(socket.id, earlier.id);
    socket.set_data("new").unwrap();
    socket.join(["lobby", "hall"]);
    earlier.set_data("old").unwrap();
    earlier.join("secret");
    earlier.leave("lobby");
    let sockets = Namespace::open(&server.engine, "/").unwrap().all().sockets().await.unwrap().value;
    assert_eq!((&sockets[0].data[..], socket.rooms().len()), (&b"new"[..], 2), "{:?}", socket.rooms());
    earlier.leave_all();
    earlier.disconnect().unwrap();
    assert_eq!(socket.rooms().len(), 2);
}

/// From three members without replay on, they share a broadcast.
#[tokio::test]
async fn members_with_and_without_replay_get_their_own_form_once() {
    let server = Server::with(|ctr| ctr.keep_missed()).await;
    let enter = async |socket: SocketRef| {
        socket.rejoin("lobby").await;
        socket.emit("entered", &()).unwrap();
    };
    server.io.ns("/", enter).await.unwrap();
    let mut clients = Vec::new();
    for auth in [r#"{"roomcast":{"v":2,"was":[],"tickets":[],"groups":[]}}"#, "", "", "", ""] {
        let client = Client::with_auth(&server, auth).await;
        client.receive_until("entered").await;
        clients.push(client);
        for event in ["the news", "the end"] {
            server.io.to("lobby").emit(event, &1).await.unwrap();
        }
        for (number, client) in clients.iter().enumerate() {
            let packets = client.receive_until("the end").await;
            assert_eq!(packets.matches("the news").count(), 1, "{packets}");
            assert_eq!(packets.contains(r#"42["the news",1]"#), number > 0, "{packets}");
        }
    }
}
