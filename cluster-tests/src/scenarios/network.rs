//! Scenarios with network faults: partitions, loss, reordering, latency and limited bandwidth.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::{Cluster, LOBBY, assert_no_link_down, heal_and_converge, paths, pause, pick_server, pick_sides};
use crate::network::Rule;

pub(super) async fn calm(cluster: &mut Cluster) {
    for (from, to) in paths(cluster) {
        let slow = Duration::from_millis(cluster.pick(0..60));
        let delay = slow..slow + Duration::from_millis(5);
        cluster.disturb(from, to, Rule { delay, ..Rule::default() }).await;
    }
    pause(cluster, 10_000..20_000).await;
}

/// Two data centres. The links between them stay up and no message is lost, while clients join and leave rooms.
pub(super) async fn two_places(cluster: &mut Cluster) {
    let (one, other) = pick_sides(cluster);
    cluster.delay(one, other, Duration::from_millis(80)).await;
    pause(cluster, 10_000..20_000).await;
    assert_no_link_down(cluster);
}

pub(super) async fn split(cluster: &mut Cluster) {
    for longest in [2_000, 13_000] {
        let (one, other) = pick_sides(cluster);
        cluster.partition(one, other).await;
        pause(cluster, 100..longest).await;
        heal_and_converge(cluster).await;
    }
}

pub(super) async fn one_way(cluster: &mut Cluster) {
    let (silent, others) = pick_sides(cluster);
    for (from, to) in silent.iter().flat_map(|from| others.iter().map(|to| (*from, *to))) {
        cluster.disturb(from, to, Rule::cut()).await;
    }
    pause(cluster, 500..20_000).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn bridge(cluster: &mut Cluster) {
    cluster.partition([0], [1]).await;
    pause(cluster, 5_000..25_000).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn flapping(cluster: &mut Cluster) {
    let (one, other) = pick_sides(cluster);
    for _ in 0..15 {
        cluster.partition(&one, &other).await;
        pause(cluster, 200..800).await;
        cluster.heal().await;
        pause(cluster, 200..800).await;
    }
}

pub(super) async fn long_split(cluster: &mut Cluster) {
    let (one, other) = pick_sides(cluster);
    cluster.partition(one, other).await;
    pause(cluster, 14_000..20_000).await;
    heal_and_converge(cluster).await;
}

/// Both sides have given up on each other. Then one server learns of the other through gossip before it can reach it, and must keep a
/// backlog for it from then on.
pub(super) async fn heard_again(cluster: &mut Cluster) {
    cluster.isolate(0).await;
    pause(cluster, 25_000..30_000).await;
    cluster.heal().await;
    cluster.partition([0], [1]).await;
    pause(cluster, 5_000..10_000).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn minutes(cluster: &mut Cluster) {
    let (one, other) = pick_sides(cluster);
    cluster.partition(one, other).await;
    // Less traffic, so that simulating minutes takes seconds.
    for server in cluster.servers() {
        cluster.traffic(server, LOBBY, Duration::from_secs(1)).await;
    }
    // Longer than gossip remembers dead members (120 s).
    pause(cluster, 130_000..200_000).await;
    // Both sides have forgotten each other: seeds are dialled first, and one more gossip round spreads the other members.
    cluster.heal().await;
    cluster.sleep(Duration::from_secs(1)).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn half_open(cluster: &mut Cluster) {
    let from = pick_server(cluster);
    let to = (from + 1) % cluster.len();
    for _ in 0..6 {
        cluster.emit(from, LOBBY, 200).await;
        cluster.sleep(Duration::from_millis(10)).await;
        cluster.disturb(from, to, Rule::cut()).await;
        cluster.emit(from, LOBBY, 200).await;
        pause(cluster, 200..9000).await;
        heal_and_converge(cluster).await;
    }
}

pub(super) async fn lossy(cluster: &mut Cluster) {
    for (from, to) in paths(cluster) {
        cluster.disturb(from, to, Rule { loss: 0.3, ..Rule::default() }).await;
    }
    pause(cluster, 10_000..20_000).await;
    heal_and_converge(cluster).await;
}

pub(super) async fn disorder(cluster: &mut Cluster) {
    for (from, to) in paths(cluster) {
        let slow = Duration::from_millis(cluster.pick(1..100));
        cluster
            .disturb(
                from,
                to,
                Rule { reorder: 0.2, duplicate: 0.2, delay: slow..2 * slow, ..Rule::default() },
            )
            .await;
    }
    for _ in 0..10 {
        let server = pick_server(cluster);
        cluster.emit(server, LOBBY, 100).await;
        pause(cluster, 200..1500).await;
    }
}

/// A path limited to 8 Mbit/s. Under any load, heartbeats and gossip get through, and a volatile message that makes progress arrives.
pub(super) async fn slow_way(cluster: &mut Cluster) {
    const MIB: usize = 1 << 20;
    let from = pick_server(cluster);
    let to = (from + 1) % cluster.len();
    let got = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&got);
    let client = cluster.on(to, async move |node| {
        let large = node.namespace("/large").expect("a short path");
        large.connect(move |message: Bytes| {
            count.fetch_add(message.len(), Ordering::Relaxed);
        })
    });
    let _client = client.await;
    cluster.sleep(Duration::from_secs(1)).await;
    cluster.note(format!("from s{from} to s{to} passes 1 MB in a second"));
    cluster.simulation().limit(from, to, 1_000_000);
    // Three cases: a volatile message that takes longer than any timeout; a burst, whose rest is dropped once it delays the ordinary
    // traffic; and one that stalls behind a reliable message, and is dropped.
    for (ordinary, volatile, bytes, arrivals) in
        [(0, 1, 9 * MIB, 1..=1), (0, 12, MIB / 2, 2..=8), (1, 1, 8 * MIB, 1..=1)]
    {
        cluster.note(format!("{ordinary} ordinary and {volatile} volatile messages of {bytes} bytes"));
        let before = got.load(Ordering::Relaxed);
        let emit = cluster.on(from, async move |node| {
            let large = node.namespace("/large").expect("a short path");
            for number in 0..ordinary + volatile {
                let all = if number < ordinary { large.all() } else { large.all().volatile() };
                let receipt = all.emit(vec![7; bytes]).expect("it is not too large");
                assert!(receipt.dropped.is_empty(), "{:?}", receipt.dropped);
            }
        });
        emit.await;
        let settled = cluster.now() + Duration::from_secs(8);
        let arrived = |cluster: &mut Cluster| {
            for server in cluster.running() {
                let members = cluster.members(server);
                let other = members.iter().find(|member| member.state != "live");
                assert!(other.is_none(), "s{server} lists {other:?}");
            }
            let got = got.load(Ordering::Relaxed) - before;
            if cluster.now() >= settled && arrivals.contains(&(got / bytes)) {
                Ok(())
            } else {
                Err(format!("{got} bytes arrived"))
            }
        };
        cluster.eventually(Duration::from_secs(20), arrived).await;
        assert_no_link_down(cluster);
    }
    pause(cluster, 1_000..3_000).await;
    cluster.simulation().limit(from, to, 0);
}

pub(super) async fn overload(cluster: &mut Cluster) {
    let (few, others) = pick_sides(cluster);
    cluster.partition(few, others).await;
    for _ in 0..20 {
        let server = pick_server(cluster);
        cluster.emit(server, LOBBY, 1000).await;
        pause(cluster, 100..500).await;
    }
    heal_and_converge(cluster).await;
}

pub(super) async fn many_rooms(cluster: &mut Cluster) {
    let (one, other) = pick_sides(cluster);
    cluster.partition(one, other).await;
    for server in cluster.servers() {
        // The ranges of different servers overlap, and each exceeds one snapshot frame.
        for room in 0..10_000 {
            cluster.join(server, &format!("many-{}", room + server * 5_000)).await;
        }
    }
    pause(cluster, 100..10_000).await;
    heal_and_converge(cluster).await;
    for _ in 0..200 {
        let (server, room) = (pick_server(cluster), cluster.pick(0..30_000));
        cluster.emit(server, &format!("many-{room}"), 1).await;
    }
}
