//! Directed tests of emitters. The oracle also judges them, for pages and for clients without replay.

use std::time::Duration;

use super::emitter::DELIVERED;
use super::world::{self, KEPT, LOBBY, SERVERS, World};
use super::{SECOND, directed, go_away, reconnect};
use crate::seeded;

fn has(world: &World<'_>, id: usize) -> bool {
    world.clients[0].witness.got.contains_key(&id)
}

/// Replaces this many servers by others at new addresses.
async fn replace(world: &mut World<'_>, count: usize) {
    for (old, new) in world.serving().into_iter().zip(world.unused()).take(count) {
        world.cluster.readdress(new).await;
        world.start(new, 0).await;
        world.drain(old);
        world.drained().await;
    }
}

/// Checks that a page gets new messages after a loss. If every room has reloaded, these are the only ones that the oracle can judge.
async fn delivers_again(world: &mut World<'_>) {
    world.run(10 * SECOND).await;
    go_away(world).await;
    reconnect(world, 0).await;
    let id = world.say(0, Some(LOBBY), super::Source::Adapter);
    world.run(SECOND).await;
    assert!(has(world, id));
}

fn delivers_after_a_pause(pause: Duration, replaced: usize) {
    directed(async |world| {
        let emitter = world.connect_emitter().await;
        world.run(SECOND).await;
        world.rate = 0;
        world.pause_emitter(emitter);
        world.run(pause).await;
        replace(world, replaced).await;
        world.disconnect(0, Duration::ZERO);
        world.clients[0].back.1 = world.serving().pop();
        reconnect(world, 0).await;
        world.resume_emitter(emitter);
        let id = world.publish(emitter, Some(LOBBY), None);
        world.close_emitter(emitter);
        world.run(DELIVERED).await;
        let is_timely = has(world, id) && world.emitters().is_empty();
        // The oracle has the first word.
        world.finish().await;
        assert!(is_timely);
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_paused_emitter_delivers_after_one_server_was_replaced() {
    delivers_after_a_pause(11 * SECOND, 1);
}

#[test]
fn a_paused_emitter_delivers_after_all_servers_were_replaced() {
    delivers_after_a_pause(11 * SECOND, 3);
}

#[test]
fn a_paused_emitter_delivers_after_the_servers_have_given_up_on_it() {
    delivers_after_a_pause(25 * SECOND, 0);
}

#[test]
fn a_retained_message_does_not_reach_a_client_that_joined_after_it_was_emitted() {
    directed(async |world| {
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        world.cut_emitter(emitter, &Vec::from_iter(0..SERVERS));
        let before = world.publish(emitter, Some("added"), None);
        world.run(SECOND).await;
        world.add(0, "added");
        world.run(SECOND).await;
        let after = world.publish(emitter, Some("added"), None);
        world.run(SECOND / 10).await;
        world.pause_emitter(emitter);
        replace(world, 3).await;
        reconnect(world, 0).await;
        world.finish().await;
        assert_eq!([before, after].map(|id| has(world, id)), [false, true]);
    });
}

#[test]
fn a_clock_jump_during_the_pause_of_an_emitter_does_not_hide_its_next_message() {
    directed(async |world| {
        reconnect(world, 0).await;
        let server = world.server_of(0).unwrap();
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        world.run(SECOND).await;
        world.pause_emitter(emitter);
        // The link to the emitter survives this jump.
        world.jump_clock(server, 2 * SECOND);
        world.run(SECOND).await;
        world.add(0, "added");
        world.run(SECOND / 2).await;
        world.disconnect(0, SECOND);
        world.clients[0].back.1 = Some(server);
        world.resume_emitter(emitter);
        let id = world.publish(emitter, Some("added"), None);
        world.run(SECOND / 2).await;
        reconnect(world, 0).await;
        world.finish().await;
        assert!(has(world, id));
    });
}

#[test]
#[ignore = "slow"]
fn a_page_gets_the_messages_of_an_emitter_that_cannot_reach_its_server_and_ends() {
    directed(async |world| {
        reconnect(world, 0).await;
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        world.cut_emitter(emitter, &[world.server_of(0).unwrap()]);
        let id = world.publish(emitter, Some("user 0"), None);
        world.close_emitter(emitter);
        world.run(26 * SECOND).await;
        assert!(has(world, id));
        assert_eq!(world.emitter_errors.len(), 1, "clients without replay have missed it");
    });
}

/// The partition hides the crash from the other servers, as the rate limit for ICMP errors sometimes does.
fn errors_after_a_hidden_crash(is_hidden_from_emitter: bool, expected: usize) {
    directed(async |world| {
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        world.run(SECOND).await;
        let partition = world.isolate(2).await;
        if is_hidden_from_emitter {
            world.cut_emitter(emitter, &[2]);
        }
        world.kill(2).await;
        world.publish(emitter, Some(LOBBY), None);
        world.run(2 * SECOND).await;
        world.close_emitter(emitter);
        world.run(24 * SECOND).await;
        assert!(world.emitters().is_empty());
        assert_eq!(world.emitter_errors.len(), expected, "{:?}", world.emitter_errors);
        world.resume(partition).await;
    });
}

#[test]
fn an_emitter_reports_no_loss_for_a_dead_server_whose_crash_only_it_has_seen() {
    errors_after_a_hidden_crash(false, 0);
}

#[test]
fn an_emitter_reports_a_loss_for_a_dead_server_whose_crash_nobody_has_seen() {
    errors_after_a_hidden_crash(true, 1);
}

/// The cut stands for probes that get no answer. The emitter must not need its link's timeout, which can outlast its close.
#[test]
fn a_closing_emitter_adopts_a_crash_that_only_the_servers_have_seen() {
    directed(async |world| {
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        world.run(SECOND).await;
        world.publish(emitter, Some(LOBBY), None);
        world.run(SECOND / 10).await;
        world.cut_emitter(emitter, &[2]);
        world.kill(2).await;
        world.publish(emitter, Some(LOBBY), None);
        world.close_emitter(emitter);
        world.run(3 * SECOND).await;
        assert!(world.emitters().is_empty() && world.emitter_errors.is_empty());
    });
}

/// The broken link stands for probes that get no answer.
#[test]
fn an_emitter_does_not_wait_for_a_crashed_server_after_its_witness_has_left() {
    directed(async |world| {
        world.run(SECOND).await;
        let silence = world.break_link(1, 2).await;
        world.kill(2).await;
        world.run(7 * SECOND).await;
        world.drain(0);
        world.drained().await;
        let emitter = world.connect_emitter().await;
        world.publish(emitter, Some(LOBBY), None);
        world.close_emitter(emitter);
        world.run(SECOND).await;
        assert!(world.emitters().is_empty() && world.emitter_errors.is_empty());
        world.resume(silence).await;
    });
}

#[test]
fn a_new_emitter_waits_for_a_stalled_server() {
    directed(async |world| {
        world.run(6 * SECOND).await;
        world.rate = 0;
        let silence = world.stall(1).await;
        world.run(7 * SECOND).await;
        let emitter = world.connect_emitter().await;
        let id = world.publish(emitter, None, None);
        world.close_emitter(emitter);
        world.run(2 * SECOND).await;
        assert_eq!(world.emitters(), [emitter], "its flush has left out the stalled server");
        world.resume(silence).await;
        world.run(3 * SECOND).await;
        assert!(world.emitters().is_empty() && world.emitter_errors.is_empty());
        assert!(world.clients.iter().all(|client| client.witness.got.contains_key(&id)));
    });
}

/// The other servers stop listing the silent one before the message expires. The seed decides whether the emitter evicts it first.
#[test]
fn an_emitter_reports_a_loss_for_a_message_late_in_a_partition() {
    seeded::play_and_sum([2, 3], |seed| {
        world::play(seed, async |world: &mut World<'_>| {
            let emitter = world.connect_emitter().await;
            world.rate = 0;
            world.run(SECOND).await;
            let partition = world.isolate(2).await;
            world.cut_emitter(emitter, &[2]);
            world.run(if seed.is_multiple_of(2) { 6 } else { 14 } * SECOND).await;
            world.publish(emitter, Some("nobody's room"), None);
            world.run(20 * SECOND).await;
            world.close_emitter(emitter);
            world.run(2 * SECOND).await;
            assert!(world.emitters().is_empty());
            assert_eq!(world.emitter_errors.len(), 1);
            world.resume(partition).await;
            delivers_again(world).await;
        })
    });
}

#[test]
fn a_page_that_is_away_is_told_of_messages_that_reached_no_server() {
    directed(async |world| {
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        go_away(world).await;
        world.cut_emitter(emitter, &Vec::from_iter(0..SERVERS));
        world.publish(emitter, Some("user 0"), None);
        world.run(22 * SECOND).await;
        replace(world, 3).await;
        world.finish_emitters().await;
        assert_eq!(reconnect(world, 0).await, ["lost"]);
        assert_eq!(world.emitter_errors.len(), 1);
    });
}

#[test]
fn a_connected_page_is_told_of_messages_whose_loss_only_another_server_hears_of() {
    directed(async |world| {
        reconnect(world, 0).await;
        let emitter = world.connect_emitter().await;
        world.rate = 0;
        world.cut_emitter(emitter, &world.serving());
        world.publish(emitter, Some("user 0"), None);
        world.run(22 * SECOND).await;
        let new = world.unused()[0];
        world.start(new, 0).await;
        world.run(12 * SECOND).await;
        world.kill_emitter(emitter);
        assert_eq!(world.clients[0].witness.reasons().first(), Some(&"lost"));
        delivers_again(world).await;
    });
}

#[test]
#[ignore = "slow"]
fn ten_emitters_a_second_leave_nothing_in_the_cursor() {
    directed(async |world| {
        reconnect(world, 0).await;
        world.rate = 0;
        let mut most = 0;
        for _ in 0..140 {
            let emitter = world.connect_emitter().await;
            world.publish(emitter, Some(LOBBY), None);
            world.close_emitter(emitter);
            most = most.max(world.clients[0].page.emitter_origins());
        }
        assert!(most < 100, "{most} emitters were in the cursor");
        // Neither a replay nor its verdict needs the entries.
        go_away(world).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        world.disconnect(0, 1_000 * SECOND);
        world.run(KEPT + SECOND).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert_eq!(world.clients[0].page.emitter_origins(), 0);
        assert_eq!(world.clients[0].page.duplicates, 0);
    });
}

/// The stamps of the whole cluster jump ahead, so the age of a message no longer tells when it arrived.
#[test]
fn a_server_whose_clock_is_ahead_does_not_revive_messages_that_a_position_covers() {
    directed(async |world| {
        reconnect(world, 0).await;
        world.rate = 0;
        let emitter = world.connect_emitter().await;
        world.publish(emitter, Some(LOBBY), None);
        world.close_emitter(emitter);
        world.run(3 * SECOND).await;
        world.disconnect(0, Duration::ZERO);
        go_away(world).await;
        assert_eq!(world.clients[0].page.emitter_origins(), 0);
        world.start(3, 30_000).await;
        (0..3).for_each(|server| world.drain(server));
        world.drained().await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert_eq!(world.clients[0].page.duplicates, 0);
    });
}
