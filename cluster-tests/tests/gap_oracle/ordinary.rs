//! Ordinary operations, one at a time among three named domains, make no client reload.

use std::time::Duration;

use super::domains::{GIVEN_UP, NODES, assert_nobody_reloads};
use super::guests::{Exit, delay_dns};
use super::world::{self, World};
use super::{SECOND, go_away};
use crate::seeded;

#[derive(Debug, Clone, Copy)]
enum Operation {
    Rollout,
    Scaling,
    Kill,
    Eviction,
    PowerFailure,
    BadRelease,
    LateDns,
    ShutdownInPowerFailure,
}

const OPERATIONS: [Operation; 8] = {
    use Operation::*;
    [BadRelease, LateDns, ShutdownInPowerFailure, Rollout, Scaling, Kill, Eviction, PowerFailure]
};

/// The seed selects the operation.
#[test]
fn no_ordinary_operation_makes_a_client_reload() {
    seeded::play_and_sum(0..if support::runs_slow_tests() { 24 } else { 3 }, |seed| {
        world::play_on_hosts(seed, NODES, async |world| {
            (world.rate, world.flush_rate, world.emits_late) = (10, 100, true);
            world.start(4, 0).await;
            world.start_kept_emitter();
            go_away(world).await;
            let operation = OPERATIONS[seed as usize % OPERATIONS.len()];
            println!("{operation:?}");
            perform(world, operation).await;
            assert_nobody_reloads(world).await;
            world.finish_emitters().await;
            assert_eq!(world.emitter_errors, [""; 0]);
            world.assert_recovers().await;
        })
    });
}

async fn perform(world: &mut World<'_>, operation: Operation) {
    let server = world.any_server();
    match operation {
        Operation::Rollout => {
            for (new, old) in [(3, 0), (5, 2), (0, 1), (1, 4)] {
                world.start(new, 0).await;
                world.run_ms(0..1_000).await;
                world.drain(old);
                world.drained().await;
            }
        }
        Operation::Scaling => {
            world.start(3, 0).await;
            world.start(5, 0).await;
            world.run_ms(0..1_000).await;
            (3..6).for_each(|server| world.drain(server));
        }
        Operation::Kill => world.kill(server).await,
        Operation::Eviction => world.evict(server).await,
        Operation::PowerFailure => world.power_off(NODES[server]).await,
        Operation::BadRelease => {
            for _ in 0..3 {
                world.guests.start_bad_release(world.cluster, NODES);
                world.await_guests().await;
                world.run_ms(0..1_000).await;
            }
        }
        Operation::LateDns => {
            delay_dns(world.cluster, 2 * SECOND);
            let posts = world.guests.start_server(world.cluster, Some("a"), 4 * SECOND, Exit::Drain);
            posts.send((0, vec!["stats".into()])).unwrap();
            world.await_guests().await;
            delay_dns(world.cluster, Duration::ZERO);
            assert_eq!(*world.guests.flushes.lock(), [(0, true)]);
        }
        Operation::ShutdownInPowerFailure => {
            world.power_off("a").await;
            world.run_ms(0..20_000).await;
            world.drain(4);
        }
    }
    world.drained().await;
    if let Some(silence) = world.history.silences.last() {
        world.run((silence.start + GIVEN_UP).saturating_sub(world.now())).await;
    }
}
