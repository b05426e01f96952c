//! Forwarding streams between real servers on this machine.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::base::ids::{Incarnation, InstanceId, NodeId};
use crate::node::Node;
use crate::quic::tls::ClusterSecret;

/// Two linked servers.
pub(crate) async fn two() -> [Node; 2] {
    let secret = ClusterSecret::generate().unwrap();
    let builder = |id: &str| Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let a = builder("a").start().await.unwrap();
    let b = builder("b").seeds([a.local_addr()]).start().await.unwrap();
    while a.engine().router.peers().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::join!(a.ready(), b.ready());
    [a, b]
}

#[tokio::test]
async fn a_stream_carries_a_connection_to_the_owner_of_a_session() {
    let [a, b] = two().await;
    let owner = a.forwarder().owner();
    let client: Option<SocketAddr> = Some("[2001:db8::7]:65535".parse().unwrap());
    let mut streams = a.forwarder().listen();
    for client in [client, None] {
        let mut near = b.forwarder().open(owner, client).await.unwrap();
        let (mut far, from) = streams.recv().await.unwrap();
        assert_eq!(from, client.unwrap_or(b.local_addr()));
        let sent: Vec<u8> = (0..3_000_000).map(|i| i as u8).collect();
        let (mut got, mut back) = (Vec::new(), Vec::new());
        let request = async {
            near.write_all(&sent).await.unwrap();
            near.shutdown().await.unwrap();
            near.read_to_end(&mut back).await.unwrap();
        };
        let response = async {
            far.read_to_end(&mut got).await.unwrap();
            far.write_all(&got).await.unwrap();
            far.shutdown().await.unwrap();
        };
        tokio::join!(request, response);
        assert!(got == sent && back == sent);
    }

    // Either side drops the stream.
    let mut near = b.forwarder().open(owner, None).await.unwrap();
    drop(streams.recv().await.unwrap());
    assert!(near.read_u8().await.is_err());
    drop(near);
    let mut near = b.forwarder().open(owner, None).await.unwrap();
    let (mut far, _) = streams.recv().await.unwrap();
    far.is_served = true;
    far.write_all(b"last words").await.unwrap();
    drop(far);
    let mut got = String::new();
    near.read_to_string(&mut got).await.unwrap();
    assert_eq!(got, "last words");
    drop(near);
    let near = b.forwarder().open(owner, None).await.unwrap();
    let (mut far, _) = streams.recv().await.unwrap();
    drop(near);
    assert!(far.read_u8().await.is_err());

    // Without a listener, a new stream is reset.
    drop(streams);
    let mut near = b.forwarder().open(owner, None).await.unwrap();
    assert!(near.read_u8().await.is_err());
    let peer = &b.engine().router.peers()[0];
    drop(near);
    assert_eq!(peer.forwarding_permits.available_permits(), MAX_FORWARDED as usize);

    // The limit, a server that is leaving, and one that is gone.
    let permits = Arc::clone(&peer.forwarding_permits).acquire_many_owned(MAX_FORWARDED).await.unwrap();
    assert_eq!(b.forwarder().open(owner, None).await.unwrap_err(), ForwardError::Full);
    drop(permits);
    let _streams = a.forwarder().listen();
    let mut near = b.forwarder().open(owner, None).await.unwrap();
    a.drain().await;
    assert!(near.read_u8().await.is_err(), "it ends when its server leaves");
    a.stop().await;
    while b.engine().router.peers().iter().any(|peer| peer.state() != LinkState::Gone) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(b.forwarder().open(owner, None).await.unwrap_err(), ForwardError::Gone);
    let counters = &b.engine().router.counters;
    assert_eq!(counters.forwarded.load(Ordering::Relaxed), 7);
    assert_eq!(counters.forwarding_failures.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_stream_that_is_cut_does_not_count_as_refused() {
    let [a, b] = two().await;
    let open = async || b.forwarder().open(a.forwarder().owner(), None).await.unwrap();
    let is_refused = async |mut stream: Stream| {
        let read = stream.read_u8().await.unwrap_err();
        let write = tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await.unwrap_err();
        [read, write].map(|error| Stream::is_refusal(&error))
    };
    assert_eq!(is_refused(open().await).await, [true; 2], "there has never been a listener");

    let mut streams = a.forwarder().listen();
    let near = open().await;
    drop(streams.recv().await.unwrap());
    assert_eq!(is_refused(near).await, [false; 2], "the server closes its connections");
    drop(streams);
    assert_eq!(is_refused(open().await).await, [false; 2], "its HTTP server has shut down");
}

/// The new process has the id of the old one. Only then is the old one immediately known to be gone.
#[tokio::test]
async fn a_stream_ends_when_its_server_restarts() {
    let secret = ClusterSecret::generate().unwrap();
    let builder = |id: &str| Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let b = builder("b").start().await.unwrap();
    let old = builder("a").seeds([b.local_addr()]).start().await.unwrap();
    tokio::join!(old.ready(), b.ready());
    let mut streams = old.forwarder().listen();
    let mut near = b.forwarder().open(old.forwarder().owner(), None).await.unwrap();
    let _far = streams.recv().await.unwrap();
    let _new = builder("a").seeds([b.local_addr()]).start().await.unwrap();
    let ended = timeout(Duration::from_secs(30), near.read_u8()).await;
    assert!(ended.expect("the old process still responds, so nothing times out").is_err());
}

/// A server's advertised address can be stale, for example after its machine has changed networks.
#[tokio::test]
async fn a_stream_dials_the_address_of_the_link() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let old = silent.local_addr().unwrap();
    let secret = ClusterSecret::generate().unwrap();
    let builder = |id: &str| Node::builder().id(id).listen("127.0.0.1:0").secret(secret.clone());
    let a = builder("a").advertise(old.to_string()).start().await.unwrap();
    let b = builder("b").seeds([a.local_addr()]).start().await.unwrap();
    b.ready().await;
    assert_eq!(b.engine().router.peers()[0].advertise, old);
    let mut streams = a.forwarder().listen();
    let _near = b.forwarder().open(a.forwarder().owner(), None).await.unwrap();
    assert!(streams.recv().await.is_some());
}

/// 100 clients that do not read are sent more than all flow control windows of a link can hold.
#[tokio::test]
async fn slow_clients_block_neither_the_link_nor_other_clients() {
    let [a, b] = two().await;
    let (owner, mut streams) = (a.forwarder().owner(), a.forwarder().listen());
    let mut slow = Vec::new();
    for _ in 0..100 {
        let near = b.forwarder().open(owner, None).await.unwrap();
        let (mut far, _) = streams.recv().await.unwrap();
        let full = async { while far.write(&[0; 16 * 1024]).await.is_ok() {} };
        assert!(timeout(Duration::from_millis(20), full).await.is_err(), "it has to wait for the client");
        slow.push((near, far));
    }
    let mut near = b.forwarder().open(owner, None).await.unwrap();
    let (mut far, _) = streams.recv().await.unwrap();
    let sent = vec![7; 1_000_000];
    let mut got = vec![0; sent.len()];
    let (written, read) = tokio::join!(far.write_all(&sent), near.read_exact(&mut got));
    assert!(written.is_ok() && read.is_ok() && got == sent);

    let [(on_a, _), (on_b, mut messages)] = [&a, &b].map(|node| {
        let (sender, messages) = mpsc::unbounded_channel();
        let chat = node.namespace("/chat").unwrap();
        let client = chat.connect(move |_| {
            let _ = sender.send(());
        });
        client.join("lobby").unwrap();
        ((chat, client), messages)
    });
    let _client = on_b;
    on_a.0.to("lobby").emit(vec![b' '; 5_000_000]).unwrap();
    timeout(Duration::from_secs(10), messages.recv()).await.unwrap().unwrap();
}

#[tokio::test]
async fn no_stream_is_opened_to_an_older_server() {
    let b = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let (id, addr) = (NodeId::new("older").unwrap(), "127.0.0.1:9".parse().unwrap());
    let owner = InstanceId::new(&id, Incarnation(1));
    let peer = b.engine().router.add_peer(|slot| Peer::new(id, Incarnation(1), slot, addr, 1));
    peer.pretend_older();
    peer.pretend_link();
    assert_eq!(b.forwarder().open(owner, None).await.unwrap_err(), ForwardError::Gone);
}
