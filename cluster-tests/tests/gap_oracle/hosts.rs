//! Servers that share a host, as the workers of a pod do, and crash together.

use super::server::Source;
use super::world::{self, CLIENTS, SERVERS, World};
use super::{
    FAULTS, SECOND, directed, disturb_client, disturb_cluster, disturb_emitters, go_away, reconnect,
    start_one,
};
use crate::seeded;

pub(super) const HOSTS: usize = SERVERS / 2;

/// The servers that are not running yet become the second workers of the others.
pub(super) fn share_hosts(world: &mut World<'_>) {
    for host in 0..HOSTS {
        world.cluster.simulation().place_beside(host + HOSTS, host);
    }
}

pub(super) async fn kill_host(world: &mut World<'_>, host: usize) {
    for server in world.serving().into_iter().filter(|server| server % HOSTS == host) {
        world.kill(server).await;
    }
}

#[test]
#[ignore = "slow"]
fn every_verdict_is_right_when_hosts_crash() {
    seeded::play_and_sum(1..=2, |seed| {
        world::play(seed, async |world| {
            share_hosts(world);
            world.flush_rate = 30;
            for _ in 0..FAULTS {
                let client = world.cluster.pick(0..CLIENTS as u64) as usize;
                disturb_client(world, client).await;
                disturb_emitters(world);
                while world.serving().len() > HOSTS {
                    let server = world.any_server();
                    world.drain(server);
                    world.drained().await;
                }
                disturb_cluster(world).await;
                let host = world.any_server() % HOSTS;
                while world.unused().len() > 1 && world.cluster.pick(0..4) > 0 {
                    start_one(world).await;
                }
                world.run_ms(0..8_000).await;
                let away = world.pick_ms(0..8_000);
                world.disconnect(client, away);
                world.run_ms(0..2_000).await;
                if world.serving().iter().any(|server| server % HOSTS != host) {
                    kill_host(world, host).await;
                }
                world.run_ms(0..6_000).await;
            }
        })
    });
}

/// No server has a member of these rooms, so each message has only two copies.
fn host_crashes(is_restarted: bool) {
    directed(async |world| {
        share_hosts(world);
        world.start(HOSTS, 0).await;
        let rooms: Vec<String> = (0..12).map(|number| format!("added {number}")).collect();
        reconnect(world, 0).await;
        rooms.iter().for_each(|room| world.add(0, room));
        world.run(2 * SECOND).await;
        go_away(world).await;
        world.run(5 * SECOND).await;
        let said: Vec<usize> = rooms.iter().map(|room| world.say(0, Some(room), Source::Adapter)).collect();
        world.run(SECOND).await;
        kill_host(world, 0).await;
        if is_restarted {
            world.start(0, 0).await;
            world.start(HOSTS, 0).await;
        }
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert!(said.iter().all(|id| world.clients[0].witness.got.contains_key(id)));
    });
}

#[test]
fn a_gap_survives_the_crash_of_a_host() {
    host_crashes(false);
}

/// The new workers hear of the old ones before anybody has noticed the crash.
#[test]
#[ignore = "slow"]
fn a_gap_survives_the_crash_of_a_host_that_restarts_at_once() {
    host_crashes(true);
}

#[test]
fn a_sibling_gets_the_copy_while_the_only_other_host_is_silent() {
    directed(async |world| {
        share_hosts(world);
        world.start(HOSTS, 0).await;
        world.drain(2);
        world.drained().await;
        world.run(6 * SECOND).await;
        go_away(world).await;
        let silence = world.isolate(1).await;
        world.say(0, None, Source::Adapter);
        world.run(5 * SECOND / 2).await;
        let said = world.say(0, Some("user 0"), Source::Adapter);
        world.run(SECOND / 5).await;
        world.kill(0).await;
        world.resume(silence).await;
        reconnect(world, 0).await;
        world.run(10 * SECOND).await;
        assert!(world.clients[0].witness.got.contains_key(&said));
    });
}

#[test]
#[ignore = "slow"]
fn messages_from_before_a_second_host_are_lost_with_the_first() {
    directed(async |world| {
        share_hosts(world);
        world.start(HOSTS, 0).await;
        world.drain(1);
        world.drain(2);
        world.drained().await;
        world.run(5 * SECOND).await;
        go_away(world).await;
        world.say(0, Some("user 0"), Source::Adapter);
        world.run(SECOND).await;
        world.start(1, 0).await;
        world.run(3 * SECOND).await;
        kill_host(world, 0).await;
        assert_eq!(reconnect(world, 0).await, ["lost"]);
    });
}
