//! Flushes of servers. The oracle has no excuse for a flushed message that is missing after a crash.

use std::time::Duration;

use roomcast::{FlushError, MissingReason};

use super::hosts::{HOSTS, kill_host, share_hosts};
use super::server::Source;
use super::world::{self, CLIENTS, LOBBY, World};
use super::{SECOND, directed, disturb_client, go_away, reconnect, start_one};
use crate::seeded;

const CRASHES: usize = 5;

/// Each crash comes right after a flush, and mostly while another server is stalled, cut off, draining or has just crashed.
#[test]
fn every_verdict_is_right_for_flushed_messages() {
    seeded::play_and_sum(1..=if support::runs_slow_tests() { 8 } else { 2 }, |seed| {
        world::play(seed, async |world| {
            let has_hosts = seed % 2 == 1;
            if has_hosts {
                share_hosts(world);
            }
            world.flush_rate = 100;
            for _ in 0..CRASHES {
                let servers = world.pick(&[2, 3, 3, 4]);
                while world.serving().len() < servers {
                    start_one(world).await;
                }
                world.run_ms(0..6_000).await;
                let client = world.cluster.pick(0..CLIENTS as u64) as usize;
                disturb_client(world, client).await;
                crash_after_flush(world, has_hosts).await;
                world.run_ms(3_000..6_000).await;
            }
        })
    });
}

async fn crash_after_flush(world: &mut World<'_>, has_hosts: bool) {
    let origin = world.any_server();
    let is_elsewhere =
        |server: &usize| if has_hosts { server % HOSTS != origin % HOSTS } else { *server != origin };
    let survivors: Vec<_> = world.serving().into_iter().filter(is_elsewhere).collect();
    if survivors.is_empty() {
        return;
    }
    let other = world.pick(&survivors);
    let mut silence = None;
    let mut longest_ms = 3_000;
    match world.cluster.pick(0..7) {
        0 | 1 => {
            silence = Some(world.stall(other).await);
            longest_ms = world.pick(&[3_000, 8_000, 35_000]);
        }
        2 => silence = Some(world.isolate(other).await),
        3 => silence = Some(world.isolate(origin).await),
        4 if survivors.len() > 1 => world.drain(other),
        5 if survivors.len() > 1 => world.kill(other).await,
        _ => {}
    }
    let end = world.now() + world.pick_ms(0..longest_ms);
    while world.now() < end {
        let (room, also) = world.pick_rooms();
        let source = world.pick(&[Source::Adapter, Source::Adapter, Source::Event]);
        world.say_to(origin, room.as_deref(), also.as_deref(), source);
        world.flush(origin);
        world.run_ms(20..200).await;
    }
    if has_hosts {
        kill_host(world, origin % HOSTS).await;
    } else {
        world.kill(origin).await;
    }
    world.run_ms(0..1_000).await;
    if let Some(silence) = silence {
        world.resume(silence).await;
    }
    world.drained().await;
}

/// Flushes, and returns the result with the time that it took.
pub(super) async fn flush(world: &mut World<'_>, server: usize) -> (Result<(), FlushError>, Duration) {
    let began = world.now();
    let before = world.flushes.len();
    world.flush(server);
    while world.flushes.len() == before {
        world.run_ms(20..21).await;
    }
    (world.flushes[before].clone(), world.now() - began)
}

fn missing(result: Result<(), FlushError>) -> Vec<(String, MissingReason)> {
    result.unwrap_err().missing.into_iter().map(|it| (it.node.to_string(), it.reason)).collect()
}

/// Sends client 0 away from rooms that have no other members, and emits to each from server 0. So every replica is the only one of some.
async fn say_to_empty_rooms(world: &mut World<'_>, fault: impl AsyncFnOnce(&mut World<'_>)) -> Vec<usize> {
    let rooms: Vec<String> = (0..12).map(|number| format!("added {number}")).collect();
    reconnect(world, 0).await;
    rooms.iter().for_each(|room| world.add(0, room));
    world.run(2 * SECOND).await;
    go_away(world).await;
    world.rate = 0;
    fault(world).await;
    rooms.iter().map(|room| world.say(0, Some(room), Source::Adapter)).collect()
}

pub(super) fn has_all(world: &World<'_>, ids: &[usize]) -> bool {
    ids.iter().all(|id| world.clients[0].witness.got.contains_key(id))
}

#[test]
fn a_flush_does_not_wait_for_the_next_heartbeat() {
    directed(async |world| {
        for _ in 0..10 {
            world.say(0, Some(LOBBY), Source::Adapter);
            let (result, time) = flush(world, 0).await;
            assert!(result.is_ok() && time < SECOND / 10, "{result:?} after {time:?}");
        }
    });
}

#[test]
fn a_substitute_copies_the_messages_of_a_stalled_replica() {
    directed(async |world| {
        let ids = say_to_empty_rooms(world, async |world| _ = world.stall(1).await).await;
        assert_eq!(flush(world, 0).await.0, Ok(()));
        world.kill(0).await;
        world.resume(0).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert!(has_all(world, &ids));
    });
}

#[test]
fn a_flush_outlasts_the_crash_of_its_replica() {
    directed(async |world| {
        say_to_empty_rooms(world, async |world| world.kill(1).await).await;
        assert_eq!(flush(world, 0).await.0, Ok(()));
        world.run(20 * SECOND).await;
        world.say(0, Some(LOBBY), Source::Adapter);
        assert_eq!(flush(world, 0).await.0, Ok(()), "its expired queue fails no later flush");
    });
}

#[test]
fn a_sibling_is_no_replica_for_a_flush_while_the_only_other_host_is_silent() {
    directed(async |world| {
        share_hosts(world);
        world.start(HOSTS, 0).await;
        world.drain(2);
        world.drained().await;
        world.run(6 * SECOND).await;
        let silence = world.stall(1).await;
        world.run(3 * SECOND).await;
        world.say(0, Some(LOBBY), Source::Adapter);
        assert_eq!(missing(flush(world, 0).await.0), [("s1".into(), MissingReason::Unreachable)]);
        world.resume(silence).await;
        assert_eq!(flush(world, 0).await.0, Ok(()));
    });
}

/// Cuts the server of client 0 off, and emits from a server that starts meanwhile. Returns the silence, the new server and the message.
async fn say_unseen(world: &mut World<'_>) -> (usize, usize, usize) {
    reconnect(world, 0).await;
    world.rate = 0;
    let silence = world.isolate(world.server_of(0).unwrap()).await;
    let new = world.unused()[0];
    world.start(new, 0).await;
    (silence, new, world.say(new, Some(LOBBY), Source::Adapter))
}

#[test]
fn a_client_gets_the_flushed_message_of_a_server_that_its_own_has_never_seen() {
    directed(async |world| {
        let (silence, new, id) = say_unseen(world).await;
        while flush(world, new).await.0.is_err() {}
        world.kill(new).await;
        world.run(3 * SECOND).await;
        world.resume(silence).await;
        world.run(30 * SECOND).await;
        assert!(has_all(world, &[id]) || world.clients[0].witness.reasons().contains(&"lost"));
    });
}

#[test]
fn an_instant_restart_under_another_id_delays_no_flush_and_no_verdict_for_long() {
    directed(async |world| {
        go_away(world).await;
        let began = world.now();
        world.supervise(0).await;
        world.say(1, Some(LOBBY), Source::Adapter);
        assert_eq!(flush(world, 1).await.0, Ok(()));
        assert!(world.now() - began < 3 * SECOND, "{:?}", world.now() - began);
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        // The page opens one of its rooms late.
        assert!(world.now() - began < 8 * SECOND, "{:?}", world.now() - began);
    });
}

#[test]
fn a_loss_fails_one_flush() {
    lose_queue(false);
}

#[test]
fn the_loss_of_flushed_messages_fails_no_later_flush() {
    lose_queue(true);
}

fn lose_queue(is_flushed: bool) {
    directed(async |world| {
        reconnect(world, 0).await;
        world.rate = 0;
        let silence = world.isolate(1).await;
        world.say(0, None, Source::Adapter);
        world.say(0, Some(LOBBY), Source::Adapter);
        if is_flushed {
            assert_eq!(flush(world, 0).await.0, Ok(()));
        }
        world.run(30 * SECOND).await;
        if !is_flushed {
            assert_eq!(missing(flush(world, 0).await.0), [("s1".into(), MissingReason::Lost)]);
        }
        assert_eq!(flush(world, 0).await.0, Ok(()));
        world.resume(silence).await;
        world.run(10 * SECOND).await;
        assert_eq!(flush(world, 0).await.0, Ok(()));
        world.rate = 40;
        go_away(world).await;
    });
}

#[test]
fn a_flush_passes_on_that_a_message_was_not_kept() {
    directed(async |world| {
        go_away(world).await;
        world.say(0, Some("user 0"), Source::Unkept);
        assert_eq!(flush(world, 0).await.0, Ok(()));
        world.kill(0).await;
        assert_eq!(reconnect(world, 0).await, ["unkept"]);
    });
}

/// The other server gives up on it, flushes alone, and crashes. So nobody is left to report the gap.
#[test]
fn a_server_that_wakes_from_a_long_stall_tells_its_clients() {
    directed(async |world| {
        world.drain(2);
        world.drained().await;
        world.run(6 * SECOND).await;
        go_away(world).await;
        world.rate = 0;
        world.run(2 * SECOND).await;
        let silence = world.stall(1).await;
        world.run(35 * SECOND).await;
        world.say(0, Some("user 0"), Source::Adapter);
        assert_eq!(flush(world, 0).await.0, Ok(()));
        world.kill(0).await;
        world.resume(silence).await;
        assert!(reconnect(world, 0).await.contains(&"lost".to_owned()));
        world.rate = 40;
        world.run(20 * SECOND).await;
    });
}

#[test]
fn a_server_that_has_lost_all_others_tells_its_connected_clients() {
    directed(async |world| {
        reconnect(world, 0).await;
        let silence = world.isolate(world.server_of(0).unwrap()).await;
        world.run(25 * SECOND).await;
        assert!(world.clients[0].witness.reasons().contains(&"lost"));
        world.resume(silence).await;
        world.run(10 * SECOND).await;
    });
}

/// The other server misdates the join with the clock offset from before the jump.
#[test]
fn a_join_right_after_a_clock_jump_is_reported() {
    directed(async |world| {
        reconnect(world, 0).await;
        world.run(10 * SECOND).await;
        world.jump_clock(world.server_of(0).unwrap(), 8 * SECOND);
        world.add(0, "added");
        world.run(4 * SECOND).await;
        assert_eq!(world.clients[0].witness.reasons(), ["lost"]);
    });
}
