//! The life of a trunk under load, in virtual time. The simulated tests play it with Socket.IO clients.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::{Instant, sleep, timeout};

use crate::engine::forwarding::splice::splice;
use crate::engine::forwarding::{Preamble, STALL_TIME, Stream};
use crate::node::Node;
use crate::quic::fake_network::{LATENCY, Network};
use crate::tests::simulation::simulate;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_trunk_with_both_windows_full_resumes_right_after_an_outage() {
    for outage in [3, 9, 15].map(Duration::from_secs) {
        simulate(async |network, [a, b]| {
            let mut ends = connect(&b, &a).await;
            network.set_rule(|_| None);
            let data = noise(0, 250_000);
            for end in &mut ends {
                end.write_all(&data).await.unwrap();
            }
            sleep(outage).await;
            let has_link = [&a, &b].map(|node| node.engine().router.peers()[0].link().is_some());
            assert!(outage < 5 * SECOND || has_link == [false; 2], "a link ends at its own limit");
            network.set_rule(|_| Some(LATENCY));
            let healed = Instant::now();
            for end in &mut ends {
                expect(end, &data).await;
            }
            assert!(healed.elapsed() < 3 * SECOND, "{:?} after {outage:?}", healed.elapsed());
        });
    }
}

#[test]
fn a_first_request_waits_through_the_resume_window() {
    simulate(async |network, [a, b]| {
        let end = Instant::now() + 15 * SECOND;
        network.set_rule(move |_| (Instant::now() >= end).then_some(LATENCY));
        connect(&b, &a).await;
    });
}

#[test]
fn every_way_to_end_delivers_what_is_in_the_trunk() {
    for (way, bytes) in [("drain", 200_000), ("stop", 200_000), ("drop", 500)] {
        for ending in [0, 1] {
            simulate(async |_, nodes: [Node; 2]| {
                let mut clients = Vec::new();
                for seed in 0..4 {
                    clients.push((connect(&nodes[0], &nodes[1]).await, noise(seed, bytes)));
                }
                for (ends, data) in &mut clients {
                    ends[ending].write_all(data).await.unwrap();
                }
                let mut nodes = Vec::from(nodes);
                let node = nodes.remove(ending);
                match way {
                    "drain" => node.drain().await,
                    "stop" => node.stop().await,
                    _ => {}
                }
                drop(node);
                for (ends, data) in &mut clients {
                    expect(&mut ends[1 - ending], data).await;
                    timeout(SECOND, ends[1 - ending].read_u8()).await.unwrap().unwrap_err();
                }
            });
        }
    }
}

#[test]
fn a_small_message_passes_bulk_transfers_on_a_slow_network() {
    for sender in [0, 1] {
        simulate(async |network, [a, b]| {
            let mut small = connect(&b, &a).await;
            let mut bulk = Vec::new();
            for _ in 0..20 {
                bulk.push(connect(&b, &a).await);
            }
            limit_rate(&network, 500_000);
            for (seed, ends) in (0..).zip(&mut bulk) {
                ends[sender].write_all(&noise(seed, 240_000)).await.unwrap();
            }
            sleep(2 * SECOND).await;
            small[sender].write_all(b"hello").await.unwrap();
            timeout(SECOND, expect(&mut small[1 - sender], b"hello")).await.expect("the bulk takes 10 s");
        });
    }
}

#[test]
fn a_client_that_does_not_read_stays_as_long_as_its_owner_keeps_it() {
    simulate(async |_, [a, b]| {
        let [mut kept, mut ended] = [connect(&b, &a).await, connect(&b, &a).await].map(|[near, far]| {
            let mut near = near;
            let ((client, socket), far_end) = (duplex(1), Some(near.far_end()));
            (tokio::spawn(splice(socket, near, far_end)), far, client)
        });
        for (_, far, _) in [&mut kept, &mut ended] {
            far.write_all(b"hello").await.unwrap();
        }
        drop(ended.1);
        sleep(STALL_TIME + SECOND).await;
        assert_eq!([kept.0.is_finished(), ended.0.is_finished()], [false, true]);
    });
}

/// The forwarding server's end, and the owner's.
async fn connect(forwarder: &Node, owner: &Node) -> [Stream; 2] {
    let mut streams = owner.forwarder().listen();
    let near = forwarder.forwarder().open(owner.forwarder().owner(), Preamble::default()).await.unwrap();
    [near, streams.recv().await.unwrap().0]
}

async fn expect(stream: &mut Stream, data: &[u8]) {
    let mut received = vec![0; data.len()];
    stream.read_exact(&mut received).await.unwrap();
    assert!(received == data);
}

/// Data that a trunk cannot share.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut data = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut data);
    data
}

/// Makes all packets pass one router with a queue of 50 ms.
fn limit_rate(network: &Network, bytes_per_second: u32) {
    let mut free = Instant::now();
    network.set_rule(move |write| {
        let wait = free.saturating_duration_since(Instant::now());
        (wait < SECOND / 20).then(|| {
            free = Instant::now() + wait + SECOND * write.contents.len() as u32 / bytes_per_second;
            LATENCY + wait
        })
    });
}
