//! Faults of socketioxide and engineioxide, shown without roomcast. A failure here means that a workaround can go: see
//! `src/adapters/socketioxide/workarounds/mod.rs`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use socketioxide::adapter::Emitter;
use socketioxide::extract::SocketRef;
use socketioxide::{BroadcastError, SocketError, SocketIo};
use socketioxide_core::adapter::{
    BroadcastOptions, CoreAdapter, CoreLocalAdapter, DefinedAdapter, SocketEmitter,
};
use socketioxide_core::packet::Packet;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;

use crate::harness::listen;
use crate::last_hop::{Polling, numbers};
use crate::processes::{DEADLINE, until};

/// Enough for a step that the fault prevents. On a slow machine, a test can only pass by mistake.
const MOMENT: Duration = Duration::from_millis(200);

#[tokio::test]
async fn an_upgrade_after_a_full_poll_loses_a_packet() {
    let (_io, socket, client) = connect().await;
    (0..5).for_each(|number| socket.emit("said", &("x".repeat(40_000), number)).unwrap());
    let mut packets = client.poll().await;
    let mut websocket = client.probe().await;
    websocket.send(Message::text("5")).await.unwrap();
    while numbers(&packets).last() != Some(&4) {
        packets.push(websocket.next().await.unwrap().unwrap().to_string());
    }
    assert_eq!(numbers(&packets), [0, 1, 3, 4]);
}

#[tokio::test]
async fn a_ping_that_is_due_during_an_upgrade_is_skipped() {
    let (_io, socket, client) = connect().await;
    let mut websocket = client.probe().await;
    client.request("POST", "3").await;
    sleep(MOMENT).await;
    socket.emit("said", &0).unwrap();
    websocket.send(Message::text("5")).await.unwrap();
    assert_eq!(websocket.next().await.unwrap().unwrap(), Message::text(r#"42["said",0]"#));
}

#[tokio::test]
async fn a_ping_that_finds_the_buffer_full_ends_the_session() {
    let (_io, socket, client) = connect().await;
    fill(&socket);
    client.request("POST", "3").await;
    until("the session ends long before its ping timeout", || !socket.connected()).await;
}

#[tokio::test]
async fn an_upgrade_stalls_while_the_buffer_is_full() {
    let (_io, socket, client) = connect().await;
    fill(&socket);
    assert!(timeout(MOMENT, client.probe()).await.is_err());
}

/// A fix changes the error's type, so that this no longer compiles.
#[tokio::test]
async fn a_broadcast_does_not_say_whose_buffer_was_full() {
    let (io, socket, _client) = connect().await;
    fill(&socket);
    let result = io.emit("said", &0).await;
    assert!(
        matches!(result, Err(BroadcastError::Socket(errors)) if matches!(errors[..], [SocketError::InternalChannelFull]))
    );
}

#[tokio::test]
async fn a_socket_with_a_full_buffer_cannot_be_disconnected() {
    let (io, socket, _client) = connect().await;
    fill(&socket);
    assert!(io.disconnect().await.is_err() && socket.connected());
}

#[tokio::test]
async fn a_dynamic_namespace_is_created_for_each_client_that_enters_it_at_once() {
    let created = Arc::new(AtomicUsize::new(0));
    let (layer, io) = SocketIo::builder().with_adapter::<Starting>(Arc::clone(&created)).build_layer();
    io.dyn_ns("/{name}", async || ()).unwrap();
    let addr = listen(axum::Router::new().layer(layer)).await;
    for _ in 0..2 {
        Polling::open(addr).await.request("POST", "40/same,").await;
    }
    assert_eq!(created.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_socket_stays_if_its_disconnect_handler_panics() {
    let (io, socket, client) = connect().await;
    socket.on_disconnect(async || panic!("a fault of the application"));
    client.request("POST", "41").await;
    sleep(MOMENT).await;
    assert_eq!((socket.connected(), io.sockets().len()), (false, 1));
}

#[tokio::test]
async fn a_volatile_packet_follows_newer_ones() {
    let (io, _socket, client) = connect().await;
    let mut websocket = client.probe().await;
    io.volatile().emit("said", &0).await.unwrap();
    io.emit("said", &1).await.unwrap();
    websocket.send(Message::text("5")).await.unwrap();
    let packets: Vec<_> = websocket.take(2).map(|message| message.unwrap().to_string()).collect().await;
    assert_eq!(numbers(&packets), [1, 0]);
}

/// The client has not answered its first ping. The next one follows as soon as it does.
async fn connect() -> (SocketIo, SocketRef, Polling) {
    let builder = SocketIo::builder().ping_interval(Duration::from_millis(10)).ping_timeout(2 * DEADLINE);
    let (layer, io) = builder.upgrade_timeout(DEADLINE).build_layer();
    io.ns("/", async || ());
    let addr = listen(axum::Router::new().layer(layer)).await;
    let client = Polling::connect(addr, "").await;
    (io.clone(), io.sockets().remove(0), client)
}

fn fill(socket: &SocketRef) {
    while socket.emit("said", &0).is_ok() {}
}

/// An adapter that counts its namespaces, and prolongs the moment between the creation of one and its registration.
struct Starting(CoreLocalAdapter<Emitter>);

impl DefinedAdapter for Starting {}

impl CoreAdapter<Emitter> for Starting {
    type Error = Infallible;
    type State = Arc<AtomicUsize>;
    type AckStream = <Emitter as SocketEmitter>::AckStream;
    type InitRes = ();

    fn new(created: &Self::State, local: CoreLocalAdapter<Emitter>) -> Self {
        created.fetch_add(1, Ordering::Relaxed);
        Self(local)
    }

    fn init(self: Arc<Self>, _register: impl FnOnce() + Send + 'static) {}

    async fn broadcast_with_ack(
        &self,
        packet: Packet,
        opts: BroadcastOptions,
        timeout: Option<Duration>,
    ) -> Result<Self::AckStream, Infallible> {
        Ok(self.0.broadcast_with_ack(packet, opts, timeout).0)
    }

    fn get_local(&self) -> &CoreLocalAdapter<Emitter> {
        &self.0
    }
}
