//! Forwarding streams between real servers, on this machine or in virtual time.

use std::time::SystemTime;

use quinn::udp::Transmit;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, advance, sleep};

use super::flush::{Flush, Flushable};
use super::*;
use crate::base::ids::{Incarnation, InstanceId, NodeId};
use crate::node::Node;
use crate::platform::{CpuTimes, Platform, ProbeSocket};
use crate::quic::fake_network::{LATENCY, Network, addr};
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
        let mut near = b.forwarder().open(owner, Preamble { client, ..Preamble::default() }).await.unwrap();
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
    let mut near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
    drop(streams.recv().await.unwrap());
    assert!(near.read_u8().await.is_err());
    drop(near);
    let mut near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
    let (mut far, _) = streams.recv().await.unwrap();
    far.is_served = true;
    far.write_all(b"last words").await.unwrap();
    drop(far);
    let mut got = String::new();
    near.read_to_string(&mut got).await.unwrap();
    assert_eq!(got, "last words");
    drop(near);
    let near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
    let (mut far, _) = streams.recv().await.unwrap();
    drop(near);
    assert!(far.read_u8().await.is_err());

    // Without a listener, a new stream is reset.
    drop(streams);
    let mut near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
    assert!(near.read_u8().await.is_err());
    let peer = &b.engine().router.peers()[0];
    drop(near);
    assert_eq!(peer.forwarding_permits.available_permits(), MAX_FORWARDED as usize);

    // The limit, a server that is leaving, and one that is gone.
    let permits = Arc::clone(&peer.forwarding_permits).acquire_many_owned(MAX_FORWARDED).await.unwrap();
    assert_eq!(b.forwarder().open(owner, Preamble::default()).await.unwrap_err(), ForwardError::Full);
    drop(permits);
    let _streams = a.forwarder().listen();
    let mut near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
    a.drain().await;
    assert!(near.read_u8().await.is_err(), "it ends when its server leaves");
    a.stop().await;
    while b.engine().router.peers().iter().any(|peer| peer.state() != LinkState::Gone) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(b.forwarder().open(owner, Preamble::default()).await.unwrap_err(), ForwardError::Gone);
    let counters = &b.engine().router.counters;
    assert_eq!(counters.forwarded.load(Ordering::Relaxed), 7);
    assert_eq!(counters.forwarding_failures.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_stream_that_is_cut_does_not_count_as_refused() {
    let [a, b] = two().await;
    let open = async || b.forwarder().open(a.forwarder().owner(), Preamble::default()).await.unwrap();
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
    let mut near = b.forwarder().open(old.forwarder().owner(), Preamble::default()).await.unwrap();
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
    let _near = b.forwarder().open(a.forwarder().owner(), Preamble::default()).await.unwrap();
    assert!(streams.recv().await.is_some());
}

/// 100 clients that do not read are sent more than all flow control windows of a link can hold.
#[tokio::test]
async fn slow_clients_block_neither_the_link_nor_other_clients() {
    let [a, b] = two().await;
    let (owner, mut streams) = (a.forwarder().owner(), a.forwarder().listen());
    let mut slow = Vec::new();
    for _ in 0..100 {
        let near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
        let (mut far, _) = streams.recv().await.unwrap();
        let full = async { while far.write(&[0; 16 * 1024]).await.is_ok() {} };
        assert!(timeout(Duration::from_millis(20), full).await.is_err(), "it has to wait for the client");
        slow.push((near, far));
    }
    let mut near = b.forwarder().open(owner, Preamble::default()).await.unwrap();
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
    assert_eq!(b.forwarder().open(owner, Preamble::default()).await.unwrap_err(), ForwardError::Gone);
}

#[test]
fn a_first_request_survives_the_loss_of_its_dial() {
    simulate(async |network, [a, b]| {
        let end = Instant::now() + Duration::from_secs(11);
        network.set_rule(move |write| (!is_handshake(write) || Instant::now() >= end).then_some(LATENCY));
        request(&b, &a).await.unwrap();
    });
}

#[test]
fn a_first_request_waits_for_a_silent_owner() {
    simulate(async |network, [a, b]| {
        just_heard(&b).await;
        let end = Instant::now() + Duration::from_millis(6500);
        network.set_rule(move |_| (Instant::now() >= end).then_some(LATENCY));
        request(&b, &a).await.unwrap();
    });
}

#[test]
fn a_first_request_waits_for_a_silent_owner_that_already_counts_as_dead() {
    simulate(async |network, [a, b]| {
        just_heard(&b).await;
        let end = Instant::now() + Duration::from_millis(6500);
        network.set_rule(move |_| (Instant::now() >= end).then_some(LATENCY));
        while !b.engine().router.peers()[0].is_dead() {
            sleep(LATENCY).await;
        }
        assert!(Instant::now() < end);
        request(&b, &a).await.unwrap();
    });
}

#[test]
fn a_first_request_survives_a_stall_of_its_own_server() {
    simulate(async |network, [a, b]| {
        network.set_rule(|write| (!is_handshake(write)).then_some(LATENCY));
        let stall = async {
            sleep(Duration::from_millis(100)).await;
            advance(Duration::from_secs(20)).await;
            network.set_rule(|_| Some(LATENCY));
        };
        tokio::join!(request(&b, &a), stall).0.unwrap();
    });
}

#[test]
fn a_dial_continues_when_its_request_is_cancelled() {
    simulate(async |network, [a, b]| {
        let patience = Duration::from_millis(500);
        network.set_rule(move |write| Some(if is_handshake(write) { patience } else { LATENCY }));
        timeout(patience, request(&b, &a)).await.unwrap_err();
        sleep(10 * patience).await;
        timeout(patience, request(&b, &a)).await.unwrap().unwrap();
    });
}

#[test]
fn first_requests_fail_within_8_s_of_the_failure_of_their_owner() {
    for delay in [0, 2, 4].map(Duration::from_secs) {
        simulate(async |network, [a, b]| {
            just_heard(&b).await;
            network.set_rule(|_| None);
            let failed = Instant::now();
            sleep(delay).await;
            let results = tokio::join!(request(&b, &a), request(&b, &a));
            assert_eq!(results, (Err(ForwardError::Gone), Err(ForwardError::Gone)));
            assert!(failed.elapsed() < Duration::from_secs(8), "{:?}", failed.elapsed());
        });
    }
}

#[test]
fn a_dial_does_not_outlast_either_server() {
    for stopped in [0, 1] {
        simulate(async |network, nodes: [Node; 2]| {
            network.set_rule(|write| (!is_handshake(write)).then_some(LATENCY));
            let began = Instant::now();
            let stop = async {
                sleep(Duration::from_millis(100)).await;
                nodes[stopped].stop().await;
            };
            let (result, ()) = tokio::join!(request(&nodes[1], &nodes[0]), stop);
            assert_eq!(result, Err(ForwardError::Gone));
            assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
        });
    }
}

#[test]
fn unanswered_dials_are_shared_and_limited() {
    simulate(async |_, [a, b]| {
        // The owner keeps its link, but accepts no more connections.
        a.forwarder().endpoint.quinn().set_server_config(None);
        let dials = || b.forwarder().endpoint.quinn().stats().outgoing_handshakes;
        let before = dials();
        let began = Instant::now();
        let results = tokio::join!(request(&b, &a), request(&b, &a));
        assert_eq!(results, (Err(ForwardError::Late), Err(ForwardError::Late)));
        assert_eq!(began.elapsed().as_secs(), 15);
        sleep(Duration::from_secs(60)).await;
        assert!((2..=150).contains(&(dials() - before)), "{}", dials() - before);
    });
}

#[test]
fn a_frozen_owner_delays_neither_requests_nor_broadcasts_to_others() {
    for is_dialled in [false, true] {
        simulate(async |network, [a, b, frozen]| {
            if is_dialled {
                request(&b, &frozen).await.unwrap();
            }
            let (sender, mut messages) = mpsc::unbounded_channel();
            let [on_a, on_b, on_frozen] = [&a, &b, &frozen].map(|node| node.namespace("/").unwrap());
            let clients = [on_a.connect(move |_| _ = sender.send(())), on_frozen.connect(|_| ())];
            clients.iter().for_each(|client| client.join("lobby").unwrap());
            sleep(Duration::from_secs(1)).await;
            network.set_rule(|write| (write.destination != addr(3)).then_some(LATENCY));
            // Until long after it counts as dead.
            for _ in 0..200 {
                let (forwarder, owner) = (Arc::clone(b.forwarder()), frozen.forwarder().owner());
                tokio::spawn(async move {
                    let mut stream = forwarder.open(owner, Preamble::default()).await.ok()?;
                    stream.write_all(&vec![0; 1 << 20]).await.ok()
                });
                sleep(Duration::from_millis(100)).await;
                on_b.to("lobby").emit(vec![b' '; 10_000]).unwrap();
                let both = async { tokio::join!(request(&b, &a), messages.recv()) };
                assert_eq!(timeout(25 * LATENCY, both).await, Ok((Ok(()), Some(()))));
            }
        });
    }
}

impl Flushable for Mutex<Vec<String>> {
    fn flush(&self, id: &str) {
        self.lock().push(id.to_owned());
    }
}

#[test]
fn a_flush_is_repeated_until_its_end_or_its_limit() {
    simulate(async |_, [a, b]| {
        let requests = Arc::<Mutex<Vec<String>>>::default();
        a.forwarder().flushes.register(&requests);
        let [answered, ignored, dropped, _long] = ["answered", "ignored", "dropped", &"x".repeat(20_000)]
            .map(|id| {
                let flush = Flush::new(b.forwarder(), a.forwarder().owner(), id.to_owned());
                flush.request(Duration::from_millis(4500));
                flush
            });
        sleep(Duration::from_millis(1500)).await;
        assert!(answered.is_pending());
        answered.end();
        drop(dropped);
        sleep(Duration::from_millis(2900)).await;
        assert!(ignored.is_pending());
        sleep(Duration::from_secs(5)).await;
        assert!(!ignored.is_pending());
        let count = |id: &str| requests.lock().iter().filter(|it| *it == id).count();
        assert_eq!(["answered", "ignored", "dropped", &"x".repeat(16 << 10)].map(count), [2, 5, 2, 5]);
        assert_eq!(b.engine().router.counters.forwarded.load(Ordering::Relaxed), 0);
    });
}

#[test]
fn a_flush_does_not_wait_for_an_owner_that_has_gone() {
    simulate(async |_, [a, b]| {
        let flush = Flush::new(b.forwarder(), a.forwarder().owner(), "id".to_owned());
        a.drain().await;
        sleep(Duration::from_secs(1)).await;
        flush.request(Duration::from_secs(5));
        sleep(LATENCY).await;
        assert!(!flush.is_pending());
    });
}

/// Runs a test with linked servers, in virtual time.
pub(crate) fn simulate<const N: usize>(test: impl AsyncFnOnce(Network, [Node; N])) {
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    actix::System::with_tokio_rt(runtime).block_on(async {
        let network = Network::default();
        let secret = ClusterSecret::generate().unwrap();
        let builder = |host: u8| {
            let builder = Node::builder().secret(secret.clone()).platform(Arc::new(NoMachine));
            builder.id(format!("host-{host}")).simulated(network.socket(host), host.into(), Incarnation(1))
        };
        let mut nodes = vec![builder(1).start().await.unwrap()];
        for host in 2..=N as u8 {
            nodes.push(builder(host).seeds([addr(1)]).start().await.unwrap());
        }
        // The failure detector needs some rounds of gossip.
        sleep(Duration::from_secs(10)).await;
        timeout(Duration::from_secs(120), test(network, nodes.try_into().unwrap())).await.unwrap();
    });
}

/// Opens a stream, and waits until the owner has accepted it.
async fn request(forwarder: &Node, owner: &Node) -> Result<(), ForwardError> {
    let mut streams = owner.forwarder().listen();
    let _near = forwarder.forwarder().open(owner.forwarder().owner(), Preamble::default()).await?;
    streams.recv().await.unwrap();
    Ok(())
}

/// Waits until data arrives on the server's only link.
async fn just_heard(node: &Node) {
    let peer = &node.engine().router.peers()[0];
    let before = peer.heard_ms();
    while peer.heard_ms() == before {
        sleep(LATENCY).await;
    }
}

/// Whether the packet has a long header, which established connections do not use.
fn is_handshake(write: &Transmit<'_>) -> bool {
    write.contents[0] & 0x80 != 0
}

/// Keeps port probes off the real network.
struct NoMachine;

impl Platform for NoMachine {
    fn probe_socket(&self, _: SocketAddr) -> Option<Box<dyn ProbeSocket>> {
        None
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        None
    }

    fn mtu(&self) -> Option<u16> {
        None
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }
}
