//! No page gets a message for which it was never selected: after its removal from a room, or despite `except`.

use super::server::Source;
use super::world::{self, CLIENTS, LOBBY, World};
use super::{SECOND, directed, disturb_cluster, go_away, reconnect};
use crate::seeded;

const TEAM: &str = "team";
const SPIES: &str = "spies";

#[test]
fn every_verdict_is_right_while_users_are_removed_and_excepted() {
    seeded::play_and_sum(1..=if support::runs_slow_tests() { 5 } else { 1 }, |seed| {
        world::play(seed, async |world| {
            for _ in 0..4 {
                for _ in 0..8 {
                    change_rights(world).await;
                }
                disturb_cluster(world).await;
            }
        })
    });
}

async fn change_rights(world: &mut World<'_>) {
    let (client, room) = (world.cluster.pick(0..CLIENTS as u64) as usize, world.pick(&[TEAM, SPIES]));
    if world.cluster.pick(0..2) == 0 {
        let away = world.pick_ms(0..4_000);
        world.disconnect(client, away);
        world.run_ms(0..200).await;
    }
    for _ in 0..2 {
        if world.rooms_of(client).iter().any(|own| own == room) {
            world.remove(client, room);
        } else {
            world.add(client, room);
        }
        world.run_ms(200..400).await;
        let (server, to) = (world.any_server(), world.pick(&[None, Some(LOBBY), Some(TEAM)]));
        world.say(server, Some(room), Source::Adapter);
        world.say_except(server, to, SPIES);
        world.run_ms(200..400).await;
        if world.cluster.pick(0..2) == 0 {
            return;
        }
    }
}

#[test]
fn a_removal_during_an_absence_holds_on_a_server_that_has_started_since() {
    directed(async |world| {
        world.add(0, TEAM);
        world.run(SECOND).await;
        go_away(world).await;
        world.remove(0, TEAM);
        world.run(SECOND).await;
        let private = world.say(0, Some(TEAM), Source::Adapter);
        let public = world.say(0, Some(LOBBY), Source::Adapter);
        world.start(3, 0).await;
        world.add(0, TEAM);
        world.clients[0].back.1 = Some(3);
        reconnect(world, 0).await;
        let witness = &world.clients[0].witness;
        assert!(!witness.got.contains_key(&private) && witness.got.contains_key(&public));
        assert_eq!(witness.reasons(), ["expired"]);
    });
}

#[test]
fn a_removal_whose_notice_is_lost_outlasts_the_crash_of_the_clients_server() {
    directed(async |world| {
        world.add(0, TEAM);
        world.run(SECOND).await;
        world.clients[0].asleep_until = world.now() + 5 * SECOND;
        world.remove(0, TEAM);
        world.run(SECOND).await;
        let own = world.server_of(0).unwrap();
        let other = (own + 1) % 3;
        let private = world.say(other, Some(TEAM), Source::Adapter);
        world.run(SECOND).await;
        world.kill(own).await;
        world.add(0, TEAM);
        world.clients[0].back.1 = Some(other);
        reconnect(world, 0).await;
        assert!(!world.clients[0].witness.got.contains_key(&private));
        assert_eq!(world.clients[0].witness.reasons(), ["expired"]);
    });
}

#[test]
fn a_page_that_was_excepted_in_its_gap_does_not_get_the_message_after_its_removal() {
    directed(async |world| {
        world.add(0, SPIES);
        world.run(SECOND).await;
        go_away(world).await;
        let secrets = [Some(LOBBY), None].map(|room| world.say_except(0, room, SPIES));
        world.run(SECOND).await;
        world.remove(0, SPIES);
        world.clients[0].back.1 = Some(1);
        reconnect(world, 0).await;
        assert!(secrets.iter().all(|secret| !world.clients[0].witness.got.contains_key(secret)));
        assert!(secrets.iter().all(|secret| world.clients[1].witness.got.contains_key(secret)));
    });
}
