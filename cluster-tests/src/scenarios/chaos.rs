//! A scenario that injects a random sequence of network and process faults.

use std::time::Duration;

use super::{Cluster, make_busy, paths, pause, pick_server, pick_sides};
use crate::network::Rule;

/// The number of random actions.
const STEPS: usize = 12;
/// One seed in this many has a busy server. Its messages make a play much slower.
const BUSY_SEEDS: u64 = 7;

pub(super) async fn chaos(cluster: &mut Cluster) {
    if cluster.is_simulated() && cluster.seed().is_multiple_of(BUSY_SEEDS) {
        let server = pick_server(cluster);
        make_busy(cluster, server).await;
    }
    for _ in 0..STEPS {
        // One server always keeps running, so that there is always a client to emit.
        let has_others = cluster.running().count() > 1;
        let idle: Vec<usize> =
            cluster.servers().filter(|server| !cluster.running().any(|one| one == *server)).collect();
        match cluster.pick(0..9) {
            0 | 1 => {
                let (one, other) = pick_sides(cluster);
                cluster.partition(one, other).await;
            }
            2 => {
                let paths = paths(cluster);
                let (from, to) = paths[cluster.pick(0..paths.len() as u64) as usize];
                cluster.disturb(from, to, Rule::cut()).await;
            }
            3 => {
                let (loss, delay) =
                    (cluster.pick(0..40) as f64 / 100.0, Duration::from_millis(cluster.pick(1..200)));
                for (from, to) in paths(cluster) {
                    let rule = Rule {
                        loss,
                        reorder: loss,
                        duplicate: loss,
                        delay: delay / 2..delay,
                        ..Rule::default()
                    };
                    cluster.disturb(from, to, rule).await;
                }
            }
            4 if has_others => {
                let server = pick_server(cluster);
                cluster.freeze(server).await;
            }
            5 if has_others => {
                let server = pick_server(cluster);
                cluster.kill(server).await;
            }
            6 if has_others => {
                let server = pick_server(cluster);
                cluster.restart(server).await;
            }
            _ => cluster.heal().await,
        }
        pause(cluster, 100..8000).await;
        if let Some(server) = idle.first() {
            cluster.wake(*server).await;
        }
    }
}
