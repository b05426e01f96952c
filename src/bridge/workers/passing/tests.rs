//! Passes between servers of one process. A connection is a socket pair, whose client reads EOF once no copy of the other end is open.

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::*;
use crate::quic::tls::ClusterSecret;
use crate::quic::wire::recorded::Recording;

const PORT: &str = "test 127.0.0.1:80";

struct Worker {
    node: Node,
    passing: Passing,
}

impl Worker {
    async fn start() -> Self {
        let secret = ClusterSecret::from_bytes([7; 32]).unwrap();
        let node = Node::builder().listen("127.0.0.1:0").secret(secret).start().await.unwrap();
        let passing = Passing::start(&node, Queue::new(0, || ()));
        assert!(passing.expect(PORT));
        Self { node, passing }
    }

    /// Returns the client's end.
    fn pass_to(&self, owner: &Self, port: &str, request: &[u8]) -> Option<UnixStream> {
        let (client, server) = UnixStream::pair().unwrap();
        let session = owner.node.forwarder().name("AAAAAAAAAAAAAAAA");
        self.passing.pass(&session, port, server.as_fd(), request).then_some(client)
    }

    fn shared(&self) -> Arc<Shared> {
        self.passing.shared.upgrade().unwrap()
    }

    async fn received(&self, count: u64) {
        while self.shared().state.lock().last < count {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

async fn read_all(mut client: UnixStream) -> String {
    client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut text = String::new();
    tokio::task::spawn_blocking(move || client.read_to_string(&mut text).map(|_| text))
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn a_passed_connection_outlasts_its_sender() {
    let (sender, owner) = (Worker::start().await, Worker::start().await);
    let client = sender.pass_to(&owner, PORT, &[1; MAX_REQUEST_BYTES]).unwrap();
    sender.node.stop().await;
    owner.received(1).await;
    UnixStream::from(owner.passing.take(1).unwrap()).write_all(b"hello").unwrap();
    assert_eq!(read_all(client).await, "hello");
}

#[tokio::test]
async fn other_ports_and_long_requests_are_not_passed() {
    let (sender, owner) = (Worker::start().await, Worker::start().await);
    assert!(sender.pass_to(&owner, "test 127.0.0.1:81", b"request").is_none());
    assert!(sender.pass_to(&owner, PORT, &[1; MAX_REQUEST_BYTES + 1]).is_none());
    let ports = (0..MAX_PORTS).filter(|port| owner.passing.expect(&port.to_string())).count();
    assert_eq!(ports, MAX_PORTS - 1);
    assert!(owner.passing.expect(PORT));
}

#[tokio::test]
async fn an_owner_that_stops_closes_the_connections_at_every_step() {
    let (sender, owner) = (Worker::start().await, Worker::start().await);
    let waiting = sender.pass_to(&owner, PORT, b"request").unwrap();
    owner.received(1).await;
    let unread = sender.pass_to(&owner, PORT, b"request").unwrap();
    owner.node.stop().await;
    assert_eq!([read_all(waiting).await, read_all(unread).await], ["", ""]);
    assert!(owner.passing.take(1).is_none() && sender.pass_to(&owner, PORT, b"request").is_none());

    sender.pass_to(&Worker::start().await, PORT, b"request").unwrap();
    assert_eq!(sender.shared().state.lock().owners.len(), 1, "the ended owner is forgotten");
}

#[tokio::test]
async fn a_blocked_owner_gets_a_limited_number_and_loses_none() {
    let (sender, owner) = (Worker::start().await, Worker::start().await);
    owner.shared().room.forget_permits(MAX_WAITING - 2);
    let mut passed = 0;
    while sender.pass_to(&owner, PORT, &[1; MAX_REQUEST_BYTES / 2]).is_some() {
        passed += 1;
        owner.received(passed.min(2)).await;
    }
    assert!(passed > 2 && owner.shared().state.lock().waiting.len() == 2);
    for number in 1..=passed {
        owner.received(number).await;
        owner.passing.take(number).unwrap();
    }
    assert!(sender.pass_to(&owner, PORT, b"request").is_some());
}

/// During a reload, workers of two versions find each other's sockets by this name.
#[test]
fn the_socket_name_matches_the_released_bytes() {
    Recording::of("worker passing").check_bytes("name", name(InstanceId([7; InstanceId::BYTES]), PORT));
}
