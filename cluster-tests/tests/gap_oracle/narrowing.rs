//! Each rule that spares clients a reload has conditions. Here one of them does not hold, and a flushed message is missing.

use std::time::Duration;

use roomcast_testing::Rule;

use super::domains::{GIVEN_UP, NODES, directed, is_complete_on};
use super::server::Source;
use super::world::{CLIENTS, LOBBY, World};
use super::{SECOND, go_away, reconnect};

/// Enough rooms for every server to be the replica of one.
const ROOMS: usize = 16;

/// Moves all clients to server 2, and sends client 0 away from rooms that have no other member.
async fn prepare(world: &mut World<'_>) {
    world.rate = 0;
    for client in 0..CLIENTS {
        assert!(is_complete_on(world, client, 2).await);
    }
    (0..ROOMS).for_each(|room| world.add_on(2, 0, &format!("room {room}")));
    go_away(world).await;
    world.clients[0].back.1 = Some(2);
}

async fn start(world: &mut World<'_>, server: usize) {
    world.start(server, 0).await;
    world.run(SECOND).await;
}

async fn post(world: &mut World<'_>, server: usize) {
    for room in 0..ROOMS {
        world.say(server, Some(&format!("room {room}")), Source::Adapter);
    }
    world.flush(server);
    world.run(SECOND / 5).await;
}

/// The server says goodbye, without a drain.
async fn stop(world: &mut World<'_>, server: usize) {
    world.cluster.on(server, async |node| node.stop().await).await;
    world.kill(server).await;
}

/// The oracle goes first, because it names the message that a wrong "complete" lacks.
async fn assert_verdicts(world: &mut World<'_>, expected: &[&str]) {
    let reasons = reconnect(world, 0).await;
    world.finish().await;
    assert_eq!(reasons, expected);
}

#[test]
#[ignore = "slow"]
fn new_servers_that_have_emitted_are_not_idle() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 3).await;
        start(world, 4).await;
        post(world, 3).await;
        stop(world, 3).await;
        stop(world, 4).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_successor_is_not_idle() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        post(world, 0).await;
        // The late-join buffer empties, which a drain would send to all.
        world.run(5 * SECOND).await;
        world.drain(0);
        world.drained().await;
        stop(world, 4).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_server_may_be_the_replica_of_a_crashed_one() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        post(world, 0).await;
        world.kill(0).await;
        world.run(5 * SECOND).await;
        stop(world, 4).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn idle_servers_may_have_the_only_copies_of_an_emitter() {
    directed(&["a", "a", "a", "b", "c", "c"], async |world| {
        prepare(world).await;
        start(world, 3).await;
        start(world, 4).await;
        let emitter = world.start_kept_emitter();
        world.run(SECOND).await;
        world.cut_emitter(emitter, &[0, 1, 2]);
        let id = world.publish(emitter, Some("room 0"), None);
        world.run(3 * SECOND).await;
        assert!(world.history.said[id].due < world.now(), "the flush has succeeded");
        world.kill_emitter(emitter);
        for server in [3, 4] {
            let stop = async |node: roomcast::Node| drop(tokio::spawn(async move { node.stop().await }));
            world.cluster.on(server, stop).await;
        }
        stop(world, 3).await;
        stop(world, 4).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_drain_passes_on_its_copies_of_a_silent_servers_messages() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        post(world, 0).await;
        world.power_off("a").await;
        world.drain(4);
        world.run(GIVEN_UP).await;
        assert_verdicts(world, &[]).await;
    });
}

#[test]
fn a_server_that_has_copied_nothing_for_a_drain_stays_idle() {
    directed(NODES, async |world| {
        prepare(world).await;
        post(world, 0).await;
        let silence = world.stall(0).await;
        start(world, 3).await;
        start(world, 4).await;
        world.drain(3);
        world.drained().await;
        stop(world, 4).await;
        world.run(SECOND).await;
        world.resume(silence).await;
        assert_verdicts(world, &[]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_server_that_has_copied_messages_for_a_drain_is_not_idle() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        post(world, 0).await;
        let silence = world.stall(0).await;
        start(world, 5).await;
        world.drain(4);
        world.drained().await;
        stop(world, 5).await;
        world.run(SECOND).await;
        // A crash of server 0 would be another cause of the verdict.
        world.resume(silence).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_drain_does_not_cover_a_server_that_it_has_heard_again() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        world.cluster.partition([0], [1, 2]).await;
        world.run(5 * SECOND).await;
        world.cluster.partition([0], [4]).await;
        world.drain(4);
        post(world, 0).await;
        world.run(2 * SECOND).await;
        world.cluster.disturb(0, 4, Rule::default()).await;
        world.cluster.disturb(4, 0, Rule::default()).await;
        world.drained().await;
        world.power_off("a").await;
        world.run(GIVEN_UP).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_drain_that_covers_one_server_is_an_earlier_end_for_the_others() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        start(world, 5).await;
        post(world, 5).await;
        world.run(5 * SECOND).await;
        let silence = world.stall(0).await;
        world.drain(4);
        world.drained().await;
        world.resume(silence).await;
        world.run(5 * SECOND).await;
        world.kill(5).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_drain_does_not_cover_its_own_successor() {
    directed(NODES, async |world| {
        prepare(world).await;
        start(world, 4).await;
        start(world, 5).await;
        post(world, 4).await;
        world.run(5 * SECOND).await;
        let silence = world.stall(0).await;
        world.drain(4);
        world.run(SECOND / 10).await;
        world.evict(5).await;
        world.drained().await;
        world.resume(silence).await;
        world.run(GIVEN_UP).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

/// Starts server 4 where it finds nobody. Returns the silence.
async fn start_alone(world: &mut World<'_>) -> usize {
    world.cluster.isolate(4).await;
    let silence = world.silence();
    world.start(4, 0).await;
    silence
}

async fn meet(world: &mut World<'_>, silence: usize) {
    world.resume(silence).await;
    world.cluster.converged().await;
    world.run(6 * SECOND).await;
}

#[test]
#[ignore = "slow"]
fn a_client_that_is_away_is_told_in_the_rooms_of_a_server_that_was_alone() {
    directed(NODES, async |world| {
        prepare(world).await;
        let silence = start_alone(world).await;
        post(world, 4).await;
        world.run(GIVEN_UP).await;
        // Its new position passes the messages.
        world.clients[0].back.0 = Duration::ZERO;
        world.run(SECOND / 2).await;
        world.disconnect(0, 1_000 * SECOND);
        meet(world, silence).await;
        assert_verdicts(world, &["lost"]).await;
        assert_eq!(reconnect(world, 1).await, [""; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_server_that_has_had_a_client_was_not_alone() {
    directed(NODES, async |world| {
        prepare(world).await;
        let silence = start_alone(world).await;
        world.clients[0] = Default::default();
        world.clients[0].back.1 = Some(4);
        world.run(SECOND / 2).await;
        post(world, 1).await;
        world.run(GIVEN_UP + 5 * SECOND).await;
        meet(world, silence).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
fn a_domain_that_returns_reloads_only_the_rooms_to_which_it_has_emitted() {
    directed(NODES, async |world| {
        prepare(world).await;
        reconnect(world, 0).await;
        world.say(0, Some(LOBBY), Source::Adapter);
        world.run(SECOND).await;
        let silence = world.isolate(0).await;
        world.say(0, Some("user 0"), Source::Adapter);
        world.say(1, Some(LOBBY), Source::Adapter);
        world.run(GIVEN_UP + 8 * SECOND).await;
        meet(world, silence).await;
        assert_verdicts(world, &["lost"]).await;
        assert_eq!(reconnect(world, 1).await, [""; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_domain_cannot_list_the_rooms_of_a_server_that_has_come_and_gone() {
    directed(&["a", "b", "c", "a", "d", "d"], async |world| {
        prepare(world).await;
        reconnect(world, 0).await;
        world.cluster.partition([0, 4], [1, 2]).await;
        let silence = world.silence();
        world.say(0, Some("empty"), Source::Adapter);
        world.run(2 * GIVEN_UP).await;
        start(world, 4).await;
        post(world, 4).await;
        world.drain(4);
        world.run(30 * SECOND).await;
        meet(world, silence).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_emitter_needs_a_silent_server_for_a_message_that_is_not_kept_or_has_one_copy() {
    directed(NODES, async |world| {
        world.rate = 0;
        let (mixed, kept) = (world.connect_emitter().await, world.start_kept_emitter());
        world.run(SECOND).await;
        for (host, emitter) in [("a", mixed), ("b", kept)] {
            world.power_off(host).await;
            world.publish(emitter, Some(LOBBY), None);
            world.close_emitter(emitter);
            world.run(6 * SECOND).await;
            assert!(world.emitter_errors.pop().is_some(), "after the failure of {host}");
        }
        world.start(4, 0).await;
        world.run(GIVEN_UP).await;
    });
}

/// The stalled server may have messages of the one that has left, so these wait.
#[test]
fn the_emitter_after_a_drain_does_not_overtake_its_server() {
    directed(NODES, async |world| {
        prepare(world).await;
        world.emits_late = true;
        for room in world.rooms_of(0) {
            world.say(0, Some(&room), Source::Adapter);
        }
        world.run(SECOND / 5).await;
        world.drain(0);
        world.drained().await;
        world.publish(world.emitters()[0], Some(LOBBY), None);
        world.run(SECOND).await;
        let silence = world.stall(1).await;
        world.clients[0].back.0 = Duration::ZERO;
        world.run(SECOND).await;
        world.resume(silence).await;
        assert_verdicts(world, &[]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_emitter_reports_a_loss_when_a_server_returns_that_it_took_for_crashed() {
    directed(NODES, async |world| {
        world.rate = 0;
        let emitter = world.start_kept_emitter();
        world.run(SECOND).await;
        let silence = world.isolate(0).await;
        world.cut_emitter(emitter, &[0]);
        let id = world.publish(emitter, Some(LOBBY), None);
        world.run(GIVEN_UP).await;
        assert!(world.history.said[id].due < world.now(), "the flush has succeeded");
        world.resume(silence).await;
        world.resume_emitter(emitter);
        world.run(GIVEN_UP).await;
        world.finish_emitters().await;
        assert_eq!(world.emitter_errors.len(), 1);
    });
}

fn slow() -> Rule {
    Rule { delay: SECOND / 10..SECOND / 9, ..Rule::default() }
}

/// Waits until a server has links to all three others.
async fn link_all(world: &mut World<'_>, server: usize) {
    let end = world.now() + 30 * SECOND;
    let linked = async |node: roomcast::Node| node.members().iter().filter(|it| it.linked).count();
    while world.cluster.on(server, linked).await < 4 {
        assert!(world.now() < end, "server {server} does not link");
        world.run(SECOND / 100).await;
    }
}

/// Delays the packets of server 4, and kills it this long after server 2 has linked to it.
async fn kill_after_link(world: &mut World<'_>, after_ms: u64) {
    for other in 0..3 {
        world.cluster.disturb(4, other, slow()).await;
    }
    link_all(world, 2).await;
    world.run(Duration::from_millis(after_ms)).await;
    world.kill(4).await;
    world.run(GIVEN_UP).await;
}

/// At one of these moments, the other servers have asked for its rooms, and have no response yet.
#[test]
#[ignore = "slow"]
fn a_server_that_returns_may_crash_before_it_has_listed_its_rooms() {
    for after_ms in (0..600).step_by(50) {
        directed(NODES, async |world| {
            prepare(world).await;
            reconnect(world, 0).await;
            let silence = start_alone(world).await;
            post(world, 4).await;
            world.run(GIVEN_UP).await;
            world.resume(silence).await;
            kill_after_link(world, after_ms).await;
            assert_verdicts(world, &["lost"]).await;
        });
    }
}

/// If server 4 dials, it is killed before the response arrives, and so before its first request.
async fn kill_in_handshake(world: &mut World<'_>, silence: usize) {
    world.resume(silence).await;
    for other in 0..3 {
        world.cluster.disturb(other, 4, slow()).await;
    }
    kill_after_link(world, 0).await;
}

/// Client 0 is connected, and misses messages that server 4 flushes alone. Returns the silence.
async fn flush_alone(world: &mut World<'_>) -> usize {
    prepare(world).await;
    reconnect(world, 0).await;
    let silence = start_alone(world).await;
    // Server 4 stops waiting for its silent seeds.
    world.run(125 * SECOND).await;
    post(world, 4).await;
    assert!(world.history.said.last().unwrap().flushed.is_some());
    silence
}

#[test]
#[ignore = "slow"]
fn a_server_that_returns_may_crash_before_it_has_said_that_it_was_apart() {
    directed(&[], async |world| {
        let silence = flush_alone(world).await;
        kill_in_handshake(world, silence).await;
        assert_verdicts(world, &["lost"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_server_that_returns_may_end_before_it_has_linked_to_the_server_of_a_client() {
    for (is_drained, after_ms) in [(false, 0), (false, 500), (true, 0), (true, 500)] {
        directed(&[], async |world| {
            let silence = flush_alone(world).await;
            world.resume(silence).await;
            world.cluster.partition([4], [2]).await;
            link_all(world, 0).await;
            world.run(Duration::from_millis(after_ms)).await;
            if is_drained {
                world.drain(4);
                world.drained().await;
            } else {
                world.kill(4).await;
            }
            world.cluster.heal().await;
            world.run(GIVEN_UP).await;
            assert_verdicts(world, &["lost"]).await;
            // A server that starts afterwards is not concerned.
            start(world, 5).await;
            assert!(is_complete_on(world, 1, 5).await);
        });
    }
}

/// As in a crash loop. An earlier server has moved the stamps ahead of the wall clocks, which must not make this one look old.
#[test]
#[ignore = "slow"]
fn a_new_server_that_crashes_as_it_links_reloads_no_connected_client() {
    directed(NODES, async |world| {
        world.rate = 0;
        world.start(3, 10_000).await;
        world.run(2 * SECOND).await;
        world.drain(3);
        world.drained().await;
        prepare(world).await;
        reconnect(world, 0).await;
        world.run(30 * SECOND).await;
        let silence = start_alone(world).await;
        kill_in_handshake(world, silence).await;
        assert_verdicts(world, &[]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_old_server_that_crashes_as_a_new_one_links_to_it_is_a_single_crash() {
    directed(NODES, async |world| {
        prepare(world).await;
        let silence = start_alone(world).await;
        world.say(4, Some("empty"), Source::Adapter);
        world.run(SECOND / 10).await;
        world.resume(silence).await;
        world.cluster.disturb(4, 0, slow()).await;
        link_all(world, 4).await;
        world.kill(0).await;
        world.run(5 * SECOND).await;
        assert_verdicts(world, &[]).await;
    });
}

#[test]
#[ignore = "slow"]
fn two_domains_that_meet_again_reload_only_the_rooms_of_the_other_side() {
    directed(&["a", "b", "b", "a", "b", "b"], async |world| {
        prepare(world).await;
        reconnect(world, 0).await;
        world.say(0, Some(LOBBY), Source::Adapter);
        world.run(SECOND).await;
        let silence = world.isolate(0).await;
        world.say(0, Some("user 0"), Source::Adapter);
        world.run(GIVEN_UP + 8 * SECOND).await;
        meet(world, silence).await;
        assert_verdicts(world, &["lost"]).await;
        assert_eq!(reconnect(world, 1).await, [""; 0]);
    });
}
