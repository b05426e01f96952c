//! The announcements of rooms: what a short-lived room receives, and the packets that servers spend on them.

use std::time::Duration;

use roomcast::Node;
use roomcast_testing::agent::{JobStep, LOBBY, Signal};
use roomcast_testing::history::What;
use roomcast_testing::{Cluster, Setup};

use crate::seeded;

const MS: Duration = Duration::from_millis(1);
const MEASURED: Duration = Duration::from_secs(3);
/// The longest round trip of the simulated network.
const ROUND_TRIP: Duration = Duration::from_millis(16);
const SIGNALS: [Signal; 4] = [Signal::Event, Signal::Response, Signal::Command, Signal::Outside];
const JOBS: usize = 24;

#[test]
fn a_short_lived_room_gets_its_result_before_each_kind_of_signal() {
    seeded::play(1..=2, |seed| play_jobs(seed, 3));
}

#[test]
#[ignore = "slow"]
fn a_short_lived_room_gets_its_result_among_24_servers() {
    seeded::play(1..=2, |seed| play_jobs(seed, 24));
}

/// The checker requires each result. Other joins use up the budget for announcements.
fn play_jobs(seed: u64, servers: usize) {
    let history =
        Cluster::simulate(Setup { seed, servers, lossless: true, ..Setup::default() }, async |cluster| {
            cluster.sleep(1_000 * MS).await;
            let joins = start_joins(cluster, 0, 3 * MS).await;
            if seed.is_multiple_of(2) {
                cluster.join(0, LOBBY).await;
                cluster.traffic(2, LOBBY, 7 * MS).await;
            }
            for (job, signal) in (0..JOBS).zip(SIGNALS.into_iter().cycle()) {
                let worker = cluster.pick(1..3) as usize;
                play_job(cluster, &format!("job {job}"), worker, signal).await;
                let pause = cluster.pick(0..60) as u32;
                cluster.sleep(pause * MS).await;
            }
            joins.abort();
        });
    let signalled = history.iter().filter(|entry| matches!(entry.what, What::Signalled { .. }));
    assert_eq!(signalled.count(), JOBS / SIGNALS.len() * 3, "all signals but the commands are recorded");
}

/// The client of server 0 joins the room, and the worker finishes the job before it can have heard of that.
async fn play_job(cluster: &mut Cluster, room: &str, worker: usize, signal: Signal) {
    if signal == Signal::Response {
        cluster.job(0, room, JobStep::Request(worker)).await;
        cluster.sleep(5 * ROUND_TRIP).await;
    }
    cluster.join(0, room).await;
    cluster.sleep(MS).await;
    cluster.job(worker, room, JobStep::Finish(0, signal)).await;
    if signal == Signal::Outside {
        let result = cluster.history().iter().rev().find_map(|entry| match &entry.what {
            What::Emitted { number, room: to, .. } if to == room => Some(JobStep::Learn(entry.run, *number)),
            _ => None,
        });
        // The contract's bound. One round trip brings the result, which the reorder buffer can hold for two more.
        let interval = (cluster.len() as u32 - 1).max(5) * MS;
        cluster.sleep(interval + 3 * ROUND_TRIP).await;
        cluster.job(0, room, result.unwrap()).await;
    }
}

#[test]
#[ignore = "slow"]
fn a_server_spends_at_most_2000_packets_a_second_on_joins_at_any_size() {
    seeded::play([1], |seed| {
        for servers in [6, 20, 60] {
            let packets = packets_for_joins(seed, servers);
            println!("{packets:.0} packets a second with {servers} servers");
            assert!((500.0..=2_000.0).contains(&packets), "{packets} with {servers} servers");
        }
    });
}

/// The packets in a second beyond those of an idle cluster, acknowledgements included, while the clients of one server join 1,000 new rooms.
fn packets_for_joins(seed: u64, servers: usize) -> f64 {
    let mut packets = [0; 2];
    Cluster::simulate(Setup { seed, servers, ..Setup::default() }, async |cluster| {
        cluster.sleep(2 * MEASURED).await;
        packets[0] = count_packets(cluster).await;
        let joins = start_joins(cluster, 0, MS).await;
        cluster.sleep(1_000 * MS).await;
        packets[1] = count_packets(cluster).await;
        joins.abort();
    });
    let [idle, busy] = packets;
    (busy - idle) as f64 / MEASURED.as_secs_f64()
}

async fn count_packets(cluster: &mut Cluster) -> u64 {
    let before = cluster.simulation().traffic().sent;
    cluster.sleep(MEASURED).await;
    cluster.simulation().traffic().sent - before
}

async fn start_joins(cluster: &mut Cluster, server: usize, every: Duration) -> tokio::task::AbortHandle {
    cluster.on(server, async move |node: Node| tokio::spawn(join_rooms(node, every)).abort_handle()).await
}

async fn join_rooms(node: Node, every: Duration) {
    let client = node.namespace("/joins").unwrap().connect_with_ack(|_, _| {});
    for number in 0..u64::MAX {
        client.join(format!("{} {number}", node.id())).unwrap();
        tokio::time::sleep(every).await;
    }
}
