//! Applications that call `rejoin` for one room after the other.

use std::time::Duration;

use super::overlaps::overlap;
use super::server::Source;
use super::world::{self, CLIENTS, World};
use super::{SECOND, directed, disturb_cluster, disturb_emitters, go_away, reconnect, start_one};
use crate::seeded;

const ROOMS: usize = 40;

/// Gives a client rooms that no other one has, so that its server gets their messages only for it.
fn add_channels(world: &mut World<'_>, client: usize, count: usize, pause_ms: u64) -> Vec<String> {
    world.clients[client].loop_pause_ms = Some(pause_ms);
    let rooms = Vec::from_iter((0..count).map(|number| format!("channel {client}.{number}")));
    rooms.iter().for_each(|room| world.add(client, room));
    rooms
}

/// Client 0 has missed one message of server 1 in each room, and is about to reconnect to server 0.
async fn miss_messages(world: &mut World<'_>, pause_ms: u64) -> Vec<(String, usize)> {
    let rooms = add_channels(world, 0, ROOMS, pause_ms);
    go_away(world).await;
    let say = |room: &String| (room.clone(), world.say(1, Some(room), Source::Adapter));
    let missed = rooms.iter().map(say).collect();
    world.run(SECOND).await;
    world.clients[0].back = (world.now(), Some(0));
    missed
}

fn has_all(world: &World<'_>, missed: &[(String, usize)]) -> bool {
    missed.iter().all(|(_, id)| world.clients[0].witness.got.contains_key(id))
}

#[test]
fn a_loop_takes_a_few_round_trips_and_not_one_for_each_room() {
    directed(async |world| {
        let missed = miss_messages(world, 0).await;
        world.cluster.delay([0], [1], Duration::from_millis(40)).await;
        world.run(SECOND * 3 / 4).await;
        assert!(has_all(world, &missed));
        world.cluster.heal().await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
fn a_stalled_server_delays_a_loop_only_once() {
    directed(async |world| {
        let missed = miss_messages(world, 0).await;
        let silence = world.stall(2).await;
        world.run(SECOND * 9 / 2).await;
        assert!(has_all(world, &missed));
        assert!(missed.iter().all(|(room, _)| !world.clients[0].page.is_live(&Some(room.clone()))));
        world.resume(silence).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
fn a_later_room_of_a_loop_gets_the_messages_and_losses_from_during_the_loop() {
    directed(async |world| {
        let missed = miss_messages(world, 20).await;
        let [.., (kept, _), (unkept, _), (removed, secret)] = &missed[..] else { unreachable!() };
        world.run(SECOND / 3).await;
        let during = [1, 2].map(|server| (kept.clone(), world.say(server, Some(kept), Source::Adapter)));
        world.say(1, Some(unkept), Source::Unkept);
        world.remove(0, removed);
        assert_eq!(reconnect(world, 0).await, ["unkept"]);
        assert!(has_all(world, &during) && !world.clients[0].witness.got.contains_key(secret));
    });
}

#[test]
#[ignore = "slow"]
fn every_verdict_is_right_when_faults_meet_a_loop() {
    seeded::play_and_sum(1..=8, |seed| {
        world::play(seed, async |world| {
            (world.rate, world.flush_rate) = (100, 100);
            for (client, pause_ms) in [0, 5, 30, 60, 120].into_iter().enumerate() {
                add_channels(world, client, 8, pause_ms);
            }
            for overlaps in [false, false, true] {
                while world.serving().len() < 3 + usize::from(overlaps) {
                    start_one(world).await;
                }
                world.run_ms(3_000..5_000).await;
                disturb_emitters(world);
                for client in 0..CLIENTS {
                    let away = world.pick_ms(500..1_200);
                    world.disconnect(client, away);
                }
                world.run(SECOND).await;
                if overlaps {
                    overlap(world).await
                } else {
                    disturb_cluster(world).await
                }
                world.run(3 * SECOND).await;
            }
        })
    });
}
