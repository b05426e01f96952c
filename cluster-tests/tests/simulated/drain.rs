//! Which servers a graceful shutdown waits for.

use std::time::Duration;

use roomcast::{Config, Event};
use roomcast_testing::{Cluster, Setup};
use tokio::time::{Instant, timeout};

use crate::seeded;

const AWAY: usize = 2;

/// Drains the first server, and returns the time that this takes. It must report its messages to [`AWAY`] as lost.
async fn drain(cluster: &mut Cluster) -> Duration {
    let (time, lost) = cluster
        .on(0, async |node| {
            let mut events = node.events();
            let began = Instant::now();
            node.drain().await;
            let time = began.elapsed();
            let mut lost = Vec::new();
            while let Ok(Some(event)) = timeout(Duration::ZERO, events.recv()).await {
                if let Event::Gap { peer, outgoing: true, .. } = event {
                    lost.push(peer.to_string());
                }
            }
            (time, lost)
        })
        .await;
    assert_eq!(lost, [format!("s{AWAY}")]);
    cluster.shut_down(0).await;
    time
}

fn play(scenario: impl AsyncFn(&mut Cluster) + Sync) {
    seeded::play([1], |seed| {
        Cluster::simulate(Setup { seed, ..Setup::default() }, async |cluster: &mut Cluster| {
            cluster.join(AWAY, "lobby").await;
            cluster.sleep(Duration::from_secs(1)).await;
            scenario(cluster).await;
        });
    });
}

#[test]
fn a_drain_does_not_wait_for_a_process_that_has_ended() {
    play(async |cluster| {
        cluster.kill(AWAY).await;
        cluster.emit(0, "lobby", 1).await;
        cluster.sleep(Duration::from_secs(4)).await;
        assert!(drain(cluster).await < Config::default().drain_timeout / 2);
    });
}

#[test]
fn a_drain_waits_for_a_server_that_is_only_silent() {
    play(async |cluster| {
        cluster.isolate(AWAY).await;
        cluster.emit(0, "lobby", 1).await;
        cluster.sleep(Duration::from_secs(4)).await;
        assert!(drain(cluster).await > Config::default().drain_timeout / 2);
    });
}
