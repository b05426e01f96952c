//! Forwarding streams between servers, in virtual time.

mod trunks;

use quinn::udp::Transmit;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, advance, sleep};

use super::flush::{Flush, Flushable, UPGRADE_TIME};
use super::*;
use crate::base::ids::{Incarnation, InstanceId, NodeId};
use crate::node::Node;
use crate::quic::fake_network::{LATENCY, addr};
use crate::tests::simulation::{server, server_since, simulate};

#[cfg(feature = "status")]
#[test]
fn an_owner_that_answers_an_upgrade_with_anything_but_101_gets_no_further_byte() {
    simulate(async |_, [a, b]| {
        let (owner, mut streams) = (a.forwarder().owner(), a.forwarder().listen());
        for status in ["101", "100", "103", "200", "400", "426"] {
            let response = format!("HTTP/1.1 {status} Text\r\n\r\nHTTP/1.1 101");
            let forward = async {
                let (mut near, mut read) = b.forwarder().upgrade(owner, "id", None, b"head").await.unwrap();
                near.write_all(b" and more").await.unwrap();
                near.shutdown().await.unwrap();
                near.read_to_end(&mut read).await.unwrap();
                read
            };
            let answer = async {
                let (mut far, _) = streams.recv().await.unwrap();
                // The status arrives in pieces.
                for piece in response.as_bytes().chunks(5) {
                    far.write_all(piece).await.unwrap();
                    sleep(Duration::from_millis(50)).await;
                }
                far.shutdown().await.unwrap();
                let mut received = String::new();
                far.read_to_string(&mut received).await.unwrap();
                received
            };
            let (read, received) = tokio::join!(forward, answer);
            assert_eq!(read, response.as_bytes(), "the client gets the whole response");
            assert_eq!(received, if status == "101" { "head and more" } else { "head" }, "{status}");
        }
    });
}

#[test]
fn a_stream_carries_a_connection_to_the_owner_of_a_session() {
    simulate(async |_, [a, b]| {
        let owner = a.forwarder().owner();
        let client = ClientAddress::new("fe80::7%eth0", 65535);
        let mut streams = a.forwarder().listen();
        for client in [client, None] {
            let mut near =
                b.forwarder().open(owner, Preamble { client, ..Preamble::default() }).await.unwrap();
            let (mut far, from) = streams.recv().await.unwrap();
            assert_eq!(from, client);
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
        assert_eq!(peer.forwarding.streams(), 0);

        // The limit, a server that is leaving, and one that is gone.
        let permits = peer.forwarding.reserve(MAX_FORWARDED).unwrap();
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
    });
}

#[test]
fn a_stream_that_is_cut_does_not_count_as_refused() {
    simulate(async |_, [a, b]| {
        let open = async || b.forwarder().open(a.forwarder().owner(), Preamble::default()).await.unwrap();
        let is_refused = async |mut stream: Stream| {
            let read = stream.read_u8().await.unwrap_err();
            let write = tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await.unwrap_err();
            [read, write].map(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
        };
        assert_eq!(is_refused(open().await).await, [true; 2], "there has never been a listener");

        let mut streams = a.forwarder().listen();
        let near = open().await;
        drop(streams.recv().await.unwrap());
        assert_eq!(is_refused(near).await, [false; 2], "the server closes its connections");
        drop(streams);
        assert_eq!(is_refused(open().await).await, [false; 2], "its HTTP server has shut down");
    });
}

/// The new process has the id of the old one. Only then is the old one immediately known to be gone.
#[test]
fn a_stream_ends_when_its_server_restarts() {
    simulate(async |network, [b, old]| {
        let mut streams = old.forwarder().listen();
        let mut near = b.forwarder().open(old.forwarder().owner(), Preamble::default()).await.unwrap();
        let _far = streams.recv().await.unwrap();
        let new = server_since(&network, 3, Incarnation(20_000_000)).id(old.id().as_str());
        let _new = new.seeds([b.local_addr()]).start().await.unwrap();
        let ended = timeout(Duration::from_secs(30), near.read_u8()).await;
        assert!(ended.expect("the old process still responds, so nothing times out").is_err());
    });
}

/// A server's advertised address can be stale, for example after its machine has changed networks.
#[test]
fn a_stream_dials_the_address_of_the_link() {
    simulate(async |network, []| {
        let old = addr(9);
        let a = server(&network, 1).advertise(old.to_string()).start().await.unwrap();
        let b = server(&network, 2).seeds([a.local_addr()]).start().await.unwrap();
        b.ready().await;
        assert_eq!(b.engine().router.peers()[0].advertise(), old);
        let mut streams = a.forwarder().listen();
        let _near = b.forwarder().open(a.forwarder().owner(), Preamble::default()).await.unwrap();
        assert!(streams.recv().await.is_some());
    });
}

/// 100 clients that do not read are sent more than all flow control windows of a link can hold.
#[test]
fn slow_clients_block_neither_the_link_nor_other_clients() {
    simulate(async |_, [a, b]| {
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
    });
}

#[test]
fn a_broadcast_to_forwarded_clients_crosses_a_lossy_network_about_once() {
    simulate(async |network, [a, b]| {
        let mut streams = a.forwarder().listen();
        let mut clients = Vec::new();
        for _ in 0..100 {
            let near = b.forwarder().open(a.forwarder().owner(), Preamble::default()).await.unwrap();
            clients.push((near, streams.recv().await.unwrap().0));
        }
        let packets = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&packets);
        network.set_rule(move |write| {
            let mut seen = seen.lock();
            seen.push(write.contents.len());
            (seen.len() % 10 > 0).then_some(LATENCY)
        });
        for number in 0..20 {
            let (message, mut received) = ([number; 5000], [0; 5000]);
            for (_, far) in &mut clients {
                far.write_all(&message).await.unwrap();
            }
            for (near, _) in &mut clients {
                near.read_exact(&mut received).await.unwrap();
                assert_eq!(received, message);
            }
        }
        let bytes: usize = packets.lock().iter().sum();
        assert!(bytes < 2 * 20 * 5000, "{bytes}");
    });
}

#[test]
fn the_clients_of_a_broken_trunk_fail_and_the_next_request_dials_again() {
    simulate(async |_, [a, b]| {
        let mut streams = a.forwarder().listen();
        let mut near = b.forwarder().open(a.forwarder().owner(), Preamble::default()).await.unwrap();
        let (mut far, _) = streams.recv().await.unwrap();
        drop(streams);
        let peer = &b.engine().router.peers()[0];
        CloseCode::Silent.close(&peer.forwarding.dialled().unwrap().conn, "");
        assert!(near.read_u8().await.is_err() && far.read_u8().await.is_err());
        request(&b, &a).await.unwrap();
    });
}

#[test]
fn no_stream_is_opened_before_the_first_link() {
    simulate(async |_, [b]| {
        let (id, addr) = (NodeId::new("new").unwrap(), "127.0.0.1:9".parse().unwrap());
        let owner = InstanceId::new(&id, Incarnation(1));
        let peer = b.engine().router.add_peer(|slot| Peer::new(id, Incarnation(1), slot, addr, 1));
        peer.pretend_link();
        assert_eq!(b.forwarder().open(owner, Preamble::default()).await.unwrap_err(), ForwardError::Gone);
    });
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
fn first_requests_fail_within_20_s_of_the_failure_of_their_owner() {
    for delay in [0, 2, 4].map(Duration::from_secs) {
        simulate(async |network, [a, b]| {
            just_heard(&b).await;
            network.set_rule(|_| None);
            let failed = Instant::now();
            sleep(delay).await;
            let results = tokio::join!(request(&b, &a), request(&b, &a));
            assert_eq!(results, (Err(ForwardError::Gone), Err(ForwardError::Gone)));
            assert!(failed.elapsed() < Duration::from_secs(20), "{:?}", failed.elapsed());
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
        assert_eq!(began.elapsed().as_secs(), 19);
        sleep(Duration::from_secs(60)).await;
        assert!((2..=190).contains(&(dials() - before)), "{}", dials() - before);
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
                flush.request(UPGRADE_TIME + Duration::from_millis(4500));
                flush
            });
        sleep(UPGRADE_TIME - LATENCY).await;
        assert!(requests.lock().is_empty(), "the clients may still be switching to their WebSockets");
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

#[test]
fn a_flush_does_not_wait_for_an_owner_that_counts_as_dead() {
    simulate(async |network, [a, b]| {
        let flush = Flush::new(b.forwarder(), a.forwarder().owner(), "id".to_owned());
        network.set_rule(|_| None);
        while !b.engine().router.peers()[0].is_dead() {
            sleep(RETRY_PAUSE).await;
        }
        flush.request(Duration::from_secs(5));
        sleep(LATENCY).await;
        assert!(!flush.is_pending());
    });
}

#[cfg(feature = "bridge")]
#[test]
fn an_exit_flushes_its_websockets_and_ends_the_sessions_of_pending_upgrades() {
    simulate(async |_, [a, b]| {
        let (owner, mut streams) = (a.forwarder().owner(), a.forwarder().listen());
        let flushed = Arc::<Mutex<Vec<String>>>::default();
        a.forwarder().flushes.register(&flushed);
        let open = Flush::new(b.forwarder(), owner, "open".to_owned());
        b.forwarder().flushes.detach(&open);
        let upgrade = axum::extract::Request::get("/?transport=websocket").header("upgrade", "websocket");
        let _pending = b.forwarder().track_upgrade(owner, "pending", None, &upgrade.body("".into()).unwrap());
        b.prepare_exit(Duration::from_secs(5)).await;
        let mut request = [0; 24];
        streams.try_recv().unwrap().0.read_exact(&mut request).await.unwrap();
        assert_eq!(&request, b"POST /?transport=polling");
        assert_eq!(flushed.lock()[0], "open");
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
