//! Named failure domains: the failure of one costs no client a reload, and one that is cut off is fenced.

use std::time::Duration;

use roomcast::MissingReason;
use roomcast_testing::simulation::Service;

use super::server::Source;
use super::world::{self, CLIENTS, LOBBY, World};
use super::{SECOND, go_away, reconnect};
use crate::seeded;

/// Servers 0, 1 and 2 run at first.
pub(super) const NODES: &[&str] = &["a", "b", "c", "a", "b", "c"];
/// By then, a silent server has been given up.
pub(super) const GIVEN_UP: Duration = Duration::from_secs(22);

pub(super) fn directed(hosts: &'static [&'static str], test: impl AsyncFn(&mut World<'_>) + Sync) {
    seeded::play_and_sum([2], |seed| {
        world::play_on_hosts(seed, hosts, async |world| {
            (world.rate, world.flush_rate) = (10, 100);
            test(world).await;
        })
    });
}

/// Emits and flushes a message to client 0. Returns why the flush has failed.
pub(super) async fn post(world: &mut World<'_>, server: usize) -> Option<MissingReason> {
    world.say(server, Some("user 0"), Source::Adapter);
    world.run_ms(20..21).await;
    let result = world.cluster.on(server, async |node| node.flush().await).await;
    result.err().map(|error| error.missing[0].reason)
}

pub(super) async fn assert_nobody_reloads(world: &mut World<'_>) {
    for client in 0..CLIENTS {
        assert_eq!(reconnect(world, client).await, [""; 0], "client {client}");
    }
}

/// Moves a client to a server. Returns whether its verdicts there are complete.
pub(super) async fn is_complete_on(world: &mut World<'_>, client: usize, server: usize) -> bool {
    let before = world.clients[client].witness.reasons().len();
    world.disconnect(client, Duration::ZERO);
    world.clients[client].back.1 = Some(server);
    reconnect(world, client).await;
    world.clients[client].witness.reasons().len() == before
}

pub(super) async fn leave(world: &mut World<'_>, server: usize) {
    world.cluster.on(server, async |node| node.leave()).await;
    world.run(SECOND).await;
}

#[test]
#[ignore = "slow"]
fn nodes_with_two_pods_fail_one_after_the_other() {
    directed(NODES, async |world| {
        for host in ["a", "b", "c", "a"] {
            for server in world.unused() {
                world.start(server, 0).await;
            }
            world.run(SECOND).await;
            go_away(world).await;
            assert_eq!(post(world, world.cluster.servers_on(host)[0]).await, None);
            world.power_off(host).await;
            world.run(GIVEN_UP).await;
            assert_nobody_reloads(world).await;
        }
        assert_eq!(world.flushes.iter().find(|it| it.is_err()), None);
    });
}

#[test]
#[ignore = "slow"]
fn a_node_fails_just_after_its_new_pod_is_ready() {
    for after_ms in [0, 40, 300] {
        directed(NODES, async |world| {
            go_away(world).await;
            world.start(3, 0).await;
            world.run(Duration::from_millis(after_ms)).await;
            world.power_off("a").await;
            world.run(GIVEN_UP).await;
            assert_nobody_reloads(world).await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn the_pods_of_a_zone_end_in_different_ways() {
    directed(&["a", "b", "c", "a", "a", "a"], async |world| {
        for server in world.unused() {
            world.start(server, 0).await;
        }
        world.run(SECOND).await;
        go_away(world).await;
        world.evict(3).await;
        world.drain(4);
        world.run(SECOND).await;
        world.kill(5).await;
        world.run(GIVEN_UP).await;
        assert_nobody_reloads(world).await;
    });
}

/// Starts server 3, which queues messages for a server that it never reaches. Returns why its first flush fails after they have expired.
async fn first_flush_of_a_new_pod(world: &mut World<'_>) -> Option<MissingReason> {
    world.flush_rate = 0;
    world.rate = 0;
    world.start(3, 0).await;
    for _ in 0..7 {
        world.say(3, Some(LOBBY), Source::Adapter);
        world.run(5 * SECOND).await;
    }
    post(world, 3).await
}

#[test]
fn messages_for_an_evicted_pod_fail_no_flush_of_its_replacement() {
    directed(NODES, async |world| {
        world.run(3 * SECOND).await;
        world.evict(0).await;
        assert_eq!(first_flush_of_a_new_pod(world).await, None);
    });
}

#[test]
#[ignore = "slow"]
fn messages_for_a_crashed_pod_fail_no_flush_of_its_replacement_in_two_domains() {
    directed(&["a", "b", "b", "a", "b", "b"], async |world| {
        world.run(3 * SECOND).await;
        world.kill(0).await;
        assert_eq!(first_flush_of_a_new_pod(world).await, None);
    });
}

/// With two domains, a silent server may still serve its clients and flush.
#[test]
#[ignore = "slow"]
fn messages_for_a_silent_pod_fail_a_flush_of_its_replacement_in_two_domains() {
    directed(&["a", "b", "b", "a", "b", "b"], async |world| {
        world.run(3 * SECOND).await;
        world.evict(0).await;
        assert_eq!(first_flush_of_a_new_pod(world).await, Some(MissingReason::Lost));
    });
}

/// The killed server has the last copy of the log that it took over.
#[test]
fn a_kill_during_a_shutdown_costs_neither_the_log_nor_the_resume_window() {
    directed(NODES, async |world| {
        world.start(3, 0).await;
        world.run(SECOND).await;
        go_away(world).await;
        world.start(4, 0).await;
        assert_eq!(post(world, 1).await, None);
        world.drain(1);
        world.drained().await;
        world.run(SECOND).await;
        leave(world, 3).await;
        world.evict(3).await;
        let killed = world.now();
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert!(world.now() - killed < 10 * SECOND);
        assert_nobody_reloads(world).await;
    });
}

#[test]
fn a_domain_that_is_cut_off_is_fenced_until_it_returns() {
    directed(NODES, async |world| {
        assert!(is_complete_on(world, 0, 0).await && is_complete_on(world, 1, 1).await);
        world.rate = 0;
        let silence = world.isolate(0).await;
        world.run(GIVEN_UP).await;
        assert_eq!([post(world, 0).await, post(world, 1).await], [Some(MissingReason::Fenced), None]);
        assert_eq!(reconnect(world, 0).await, ["lost"]);
        assert!(!is_complete_on(world, 0, 0).await && is_complete_on(world, 1, 2).await);
        let told = world.clients[0].witness.reasons().len();
        world.add_on(0, 0, "new");
        world.run(2 * SECOND).await;
        assert!(
            world.is_live(0) && world.clients[0].witness.reasons().len() == told,
            "a first join is complete"
        );
        world.resume(silence).await;
        world.cluster.converged().await;
        world.run(SECOND).await;
        assert!(world.clients[0].witness.reasons().len() > told);
        // The first flush reports the messages that the other servers have missed.
        assert_ne!(post(world, 0).await, Some(MissingReason::Fenced));
        assert_eq!(post(world, 0).await, None);
    });
}

/// Some answers list only the isolated server, as if the others had gone.
#[test]
fn a_capped_dns_answer_ends_no_fence() {
    seeded::play_and_sum([1], |seed| {
        world::play_with_service(seed, NODES, Some(Service::with_max_records(1)), async |world| {
            world.rate = 0;
            // Meanwhile each server appears in an answer.
            world.run(40 * SECOND).await;
            let silence = world.isolate(0).await;
            world.run(GIVEN_UP).await;
            for _ in 0..8 {
                assert_eq!(post(world, 0).await, Some(MissingReason::Fenced));
                world.run(4 * SECOND).await;
            }
            world.resume(silence).await;
            world.cluster.converged().await;
        })
    });
}

/// Each of the two links reports a gap, for all rooms because a server has ended meanwhile. The rate limit delays the second report.
#[test]
fn a_page_that_opens_just_after_a_partition_is_not_told_of_its_gaps() {
    directed(NODES, async |world| {
        assert!(is_complete_on(world, 0, 0).await);
        world.disconnect(1, 1_000 * SECOND);
        world.start(4, 0).await;
        let silence = world.isolate(0).await;
        world.drain(4);
        world.run(GIVEN_UP).await;
        world.resume(silence).await;
        world.cluster.converged().await;
        world.run_ms(200..201).await;
        let told = world.clients[0].witness.reasons().len();
        world.clients[1] = world::Client::default();
        world.clients[1].back.1 = Some(0);
        world.run(2 * SECOND).await;
        assert!(world.clients[0].witness.reasons().len() > told, "an older page gets the delayed report");
        assert_eq!(reconnect(world, 1).await, [""; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_new_pod_inherits_the_fence_and_an_emitter_cannot_flush_behind_it() {
    directed(&["a", "b", "c", "a", "a", "a"], async |world| {
        world.start(3, 0).await;
        world.rate = 0;
        world.run(SECOND).await;
        world.cluster.partition([0, 3, 4], [1, 2]).await;
        let silence = world.silence();
        for errors in 1..=2 {
            world.run(12 * SECOND).await;
            let emitter = world.start_emitter(usize::MAX);
            world.cut_emitter(emitter, &[1, 2]);
            world.run(SECOND).await;
            world.publish(emitter, Some(LOBBY), None);
            world.close_emitter(emitter);
            world.run(GIVEN_UP).await;
            assert_eq!(world.emitter_errors.len(), errors);
        }
        world.start(4, 0).await;
        assert_eq!(post(world, 4).await, Some(MissingReason::Fenced));
        world.resume(silence).await;
        world.cluster.converged().await;
    });
}

async fn assert_goes_on_alone(world: &mut World<'_>) {
    world.rate = 0;
    world.run(GIVEN_UP + 5 * SECOND).await;
    assert_ne!(post(world, 0).await, Some(MissingReason::Fenced));
    assert_eq!(post(world, 0).await, None);
    is_complete_on(world, 0, 0).await;
    assert!(is_complete_on(world, 0, 0).await);
}

#[test]
#[ignore = "slow"]
fn closed_ports_fence_nobody() {
    directed(NODES, async |world| {
        world.kill(1).await;
        world.kill(2).await;
        assert_goes_on_alone(world).await;
    });
}

#[test]
#[ignore = "slow"]
fn ports_that_do_not_stay_closed_do_not_prevent_the_fence() {
    directed(NODES, async |world| {
        world.kill(1).await;
        world.kill(2).await;
        world.run(3 * SECOND).await;
        let silence = world.isolate(0).await;
        world.run(GIVEN_UP).await;
        assert_eq!(post(world, 0).await, Some(MissingReason::Fenced));
        world.resume(silence).await;
        world.start(1, 0).await;
        world.run(SECOND).await;
    });
}

#[test]
#[ignore = "slow"]
fn one_of_two_domains_goes_on_alone() {
    directed(&["a", "b", "b", "a", "b", "b"], async |world| {
        assert!(is_complete_on(world, 1, 0).await);
        world.power_off("b").await;
        assert_goes_on_alone(world).await;
        assert_eq!(reconnect(world, 1).await, [""; 0], "a connected client has all flushed messages");
    });
}

#[test]
#[ignore = "slow"]
fn a_server_in_another_domain_lifts_the_fence_for_good() {
    directed(NODES, async |world| {
        world.power_off("b").await;
        world.power_off("c").await;
        world.run(GIVEN_UP).await;
        assert_eq!(post(world, 0).await, Some(MissingReason::Fenced));
        world.start(4, 0).await;
        world.run(SECOND).await;
        world.drain(4);
        assert_goes_on_alone(world).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_container_that_restarts_in_a_fenced_domain_does_not_flush() {
    directed(NODES, async |world| {
        world.rate = 0;
        let silence = world.isolate(0).await;
        world.run(GIVEN_UP).await;
        world.kill(0).await;
        world.start(0, 0).await;
        world.run(GIVEN_UP).await;
        assert!(post(world, 0).await.is_some());
        world.resume(silence).await;
        world.cluster.converged().await;
        world.run(GIVEN_UP).await;
    });
}
