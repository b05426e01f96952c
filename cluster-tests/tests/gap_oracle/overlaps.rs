//! Random faults that overlap, with emitters, sleeping pages and servers that share hosts or named domains.
//! The [grid](super::grid) has all pairs without these.

use std::time::Duration;

use roomcast_testing::Rule;
use roomcast_testing::simulation::Service;

use super::domains::NODES;
use super::hosts::share_hosts;
use super::world::{self, CLIENTS, World};
use super::{SECOND, disturb_client, disturb_emitters, start_one};
use crate::seeded;

const FAULTS: usize = 4;
/// The needless verdicts with the slow test's seeds. Only a fix for safety may raise it.
const NEEDLESS: usize = 77;

#[test]
fn every_verdict_is_right_when_faults_overlap() {
    let tally = seeded::play_and_sum(1..=if support::runs_slow_tests() { 8 } else { 1 }, |seed| {
        let hosts = match seed % 6 {
            0 | 2 => NODES,
            4 => &["a", "b", "c", "d", "e", "f"],
            _ => &[],
        };
        // One name for all servers, whose answers have only some of them.
        let max_records = 1 + (seed / 12 % 2) as usize;
        let service = matches!(seed % 12, 0 | 9 | 10).then_some(Service::with_max_records(max_records));
        world::play_with_service(seed, hosts, service, async |world| {
            if seed % 3 == 2 {
                share_hosts(world);
            }
            (world.flush_rate, world.emits_late) = (100, true);
            world.has_supervisor = matches!(seed % 6, 1 | 3) && seed % 12 != 7;
            for _ in 0..FAULTS {
                while world.serving().len() < if hosts == NODES { 5 } else { 4 } {
                    start_one(world).await;
                }
                world.run_ms(1_000..5_000).await;
                if !hosts.is_empty() && world.emitters().is_empty() {
                    world.start_kept_emitter();
                }
                disturb_emitters(world);
                overlap(world).await;
                world.run_ms(3_000..6_000).await;
            }
            // The last of three domains is fenced until another one is back, and would leave no "complete" to judge.
            while hosts == NODES && world.serving().windows(2).all(|it| hosts[it[0]] == hosts[it[1]]) {
                start_one(world).await;
            }
            world.assert_recovers().await;
        })
    });
    if let Some(tally) = tally.filter(|_| support::runs_slow_tests()) {
        assert!(tally.needless <= NEEDLESS, "more than {NEEDLESS} needless verdicts: {tally}");
    }
}

/// Otherwise it would emit before it has found the others, and their clients would be told "lost".
#[test]
fn a_new_server_takes_no_client_while_the_answers_have_only_its_own_address() {
    seeded::play_and_sum(1..=4, |seed| {
        world::play_with_service(seed, &[], Some(Service::with_max_records(1)), async |world| {
            world.rate = 0;
            for server in [1, 2] {
                world.drain(server);
                world.drained().await;
            }
            for _ in 0..4 {
                world.start(1, 0).await;
                assert_eq!(world.cluster.on(1, async |node| node.members().len()).await, 2);
                world.drain(1);
                world.drained().await;
            }
        })
    });
}

pub(super) async fn overlap(world: &mut World<'_>) {
    let longest_ms = world.pick(&[3_000, 10_000, 10_000, 25_000]);
    let events = world.cluster.pick(1..4);
    let mut silences = vec![silence(world).await];
    for _ in 0..events {
        world.run_ms(0..longest_ms / events).await;
        let (server, has_others) = (world.any_server(), world.serving().len() > 2);
        let client = world.cluster.pick(0..CLIENTS as u64) as usize;
        match world.cluster.pick(0..7) {
            0 if has_others => world.drain(server),
            1 | 3 if has_others && world.has_supervisor && !world.unused().is_empty() => {
                world.supervise(server).await
            }
            1 if has_others => world.kill(server).await,
            2 if has_others => silences.push(silence(world).await),
            // A new server is ready only when it has reached the others or has stopped waiting for them.
            3 if !world.unused().is_empty() => start_one(world).await,
            4 => world.disconnect(client, Duration::ZERO),
            _ => disturb_client(world, client).await,
        }
    }
    world.run(SECOND / 2).await;
    for silence in silences {
        world.resume(silence).await;
    }
    world.drained().await;
}

async fn silence(world: &mut World<'_>) -> usize {
    let server = world.any_server();
    let others: Vec<_> = world.serving().into_iter().filter(|other| *other != server).collect();
    let other = world.pick(&others);
    let host = world
        .hosts
        .get(server)
        .filter(|host| others.iter().filter(|it| world.hosts[**it] != **host).count() > 1);
    if let Some(host) = host.filter(|_| world.cluster.pick(0..4) == 0) {
        world.power_off(host).await;
        return world.silence();
    }
    match world.cluster.pick(0..4) {
        0 => world.stall(server).await,
        1 => world.isolate(server).await,
        2 => world.break_link(server, other).await,
        _ => {
            world.cluster.disturb(server, other, Rule::cut()).await;
            world.silence()
        }
    }
}
