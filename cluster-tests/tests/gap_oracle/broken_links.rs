//! Scenes with one broken link, each for a rule that no cell of the [grid](super::grid) needs alone.

use std::time::Duration;

use roomcast_testing::Rule;

use super::flushes::{flush, has_all};
use super::oracle::BUSY;
use super::server::Source;
use super::world::{LOBBY, World};
use super::{SECOND, directed, reconnect};

/// Moves a client to a server, and waits for its verdicts.
pub(super) async fn move_to(world: &mut World<'_>, client: usize, server: usize) -> Vec<String> {
    world.disconnect(client, Duration::ZERO);
    world.clients[client].back.1 = Some(server);
    reconnect(world, client).await
}

/// Puts client 0 on server 1, client 1 on server 2, and client 2 on server 0, in a quiet cluster.
pub(super) async fn place(world: &mut World<'_>) {
    for client in 0..3 {
        move_to(world, client, (client + 1) % 3).await;
    }
    world.run(5 * SECOND).await;
    world.rate = 0;
    world.run(SECOND).await;
}

/// Adds client 0 to new rooms on its own server. Each room has one replica, so some have each of the other two servers.
async fn add_rooms(world: &mut World<'_>) -> Vec<String> {
    let rooms: Vec<String> = (0..12).map(|number| format!("added {number}")).collect();
    rooms.iter().for_each(|room| world.add_on(1, 0, room));
    world.run(SECOND / 5).await;
    rooms
}

fn is_told(world: &World<'_>, client: usize) -> bool {
    !world.clients[client].witness.reasons().is_empty()
}

#[test]
fn a_broken_link_costs_only_the_clients_of_its_two_servers() {
    directed(async |world| {
        place(world).await;
        world.rate = 40;
        let silence = world.break_link(0, 1).await;
        world.run(22 * SECOND).await;
        assert_eq!(move_to(world, 1, 2).await, [""; 0]);
        assert!(is_told(world, 0) && is_told(world, 2));
        world.resume(silence).await;
        world.run(10 * SECOND).await;
    });
}

#[test]
fn a_connected_client_is_told_of_a_message_that_only_a_full_log_had() {
    directed(async |world| {
        place(world).await;
        let silence = world.break_link(0, 1).await;
        let id = world.say(0, Some(BUSY), Source::Adapter);
        assert_eq!(flush(world, 0).await.0, Ok(()));
        for _ in 0..120 {
            world.say(2, Some(BUSY), Source::Adapter);
            world.run_ms(20..21).await;
        }
        world.kill(0).await;
        world.resume(silence).await;
        world.run(5 * SECOND).await;
        assert!(!has_all(world, &[id]));
        assert_eq!(world.clients[0].witness.reasons(), ["evicted"]);
    });
}

/// Server 0 does not hear of the joins. Its second message to each room reaches server 1 anyway, for another client.
fn join_unheard(reconnects: bool) {
    directed(async |world| {
        place(world).await;
        move_to(world, 3, 1).await;
        world.cluster.disturb(1, 0, Rule::cut()).await;
        let silence = world.silence();
        let mut pairs = Vec::new();
        for room in add_rooms(world).await {
            pairs
                .push([None, Some("user 3")].map(|also| world.say_to(0, Some(&room), also, Source::Adapter)));
        }
        world.run(2 * SECOND).await;
        if reconnects {
            world.disconnect(0, SECOND);
        }
        world.resume(silence).await;
        world.run(5 * SECOND).await;
        assert!(has_all(world, pairs.as_flattened()) && !is_told(world, 0));
        let got = &world.clients[0].witness.got;
        assert!(pairs.iter().all(|[first, second]| got[first] <= got[second]));
    });
}

#[test]
fn a_message_from_a_server_that_has_not_heard_of_a_join_overtakes_no_earlier_one() {
    join_unheard(false);
}

#[test]
fn a_message_from_a_server_that_has_not_heard_of_a_join_moves_no_cursor() {
    join_unheard(true);
}

#[test]
fn a_lost_server_that_returns_to_others_cannot_flush_past_a_connected_client() {
    directed(async |world| {
        place(world).await;
        let silence = world.stall(0).await;
        world.run(22 * SECOND).await;
        world.resume(silence).await;
        let silence = world.break_link(0, 1).await;
        world.run(10 * SECOND).await;
        let (id, verdicts) =
            (world.say(0, Some(LOBBY), Source::Adapter), world.clients[0].witness.reasons().len());
        // The first one can fail for the messages that were dropped in the stall.
        assert!(flush(world, 0).await.0.is_ok() || flush(world, 0).await.0.is_ok());
        assert!(world.clients[1].witness.got.contains_key(&id));
        world.kill(0).await;
        world.resume(silence).await;
        world.run(20 * SECOND).await;
        assert!(has_all(world, &[id]) || world.clients[0].witness.reasons().len() > verdicts);
    });
}

/// Server 1 gives up on server 0, and fetches a later message of it from server 2. Then server 0 returns with its queue intact.
#[test]
fn a_client_whose_cursor_has_passed_the_queue_of_a_lost_server_is_told_when_that_arrives() {
    directed(async |world| {
        place(world).await;
        let rooms = add_rooms(world).await;
        world.run(2 * SECOND).await;
        let link = world.break_link(0, 1).await;
        let ids: Vec<_> = rooms.iter().map(|room| world.say(0, Some(room), Source::Adapter)).collect();
        world.say(0, Some(LOBBY), Source::Adapter);
        // Its reconnect begins the wait for server 0.
        world.disconnect(3, Duration::ZERO);
        world.clients[3].back.1 = Some(1);
        world.run(SECOND / 5).await;
        let silence = world.isolate(0).await;
        world.run(31 * SECOND / 2).await;
        assert_eq!(move_to(world, 0, 1).await, [""; 0]);
        world.resume(link).await;
        world.resume(silence).await;
        world.run(10 * SECOND).await;
        assert!(has_all(world, &ids) || is_told(world, 0));
    });
}
