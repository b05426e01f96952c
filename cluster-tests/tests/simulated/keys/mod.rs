//! Keys in virtual time: who gets a key in each kind of outage, and when. The [`oracle`] plays random ones.

mod oracle;
mod world;

use std::time::Duration;

use roomcast::ReleaseReason;
use roomcast_testing::backend::Backend;

use self::world::{SECOND, State, World};
use crate::seeded;

const AT_ONCE: Duration = Duration::from_millis(300);
/// The time in which a server notices silence or a closed port.
const NOTICED: Duration = Duration::from_secs(3);

/// Server 0 holds the key `game`.
fn play(servers: usize, scene: impl Fn(&mut World) + Sync) {
    seeded::play([1], |seed| scene(&mut with_game(seed, servers)));
}

fn with_game(seed: u64, servers: usize) -> World {
    let mut world = World::new(seed, servers, 600 * SECOND);
    world.run(3 * SECOND + AT_ONCE);
    assert!(world.time_to_take(0, "game") < AT_ONCE);
    world
}

#[test]
fn one_of_simultaneous_claims_wins_also_without_a_link_between_them() {
    play(4, |world| {
        for (round, wait) in [AT_ONCE, NOTICED].into_iter().enumerate() {
            let keys = Vec::from_iter((0..20).map(|number| format!("{round} {number}")));
            keys.iter().for_each(|key| world.claim(&[0, 1], key));
            world.run(wait);
            keys.iter().for_each(|key| assert_eq!(world.holders(key).len(), 1, "{key}"));
            world.cut(0, 1);
        }
    });
}

#[test]
fn a_key_is_free_at_once_after_a_shutdown_and_soon_after_a_crash() {
    play(3, |world| {
        world.leave(0);
        assert!(world.time_to_take(1, "game") < SECOND);
        assert_eq!(world.record.lock().releases, [("game".to_owned(), (0, 1), ReleaseReason::Shutdown)]);
        world.kill(1);
        assert!(world.time_to_take(2, "game") < NOTICED);
    });
}

#[test]
fn a_silent_holder_keeps_its_key_for_the_resume_window_and_then_yields() {
    play(3, |world| {
        let began = world.now();
        world.freeze(0);
        assert!(world.time_to_take(1, "new") < NOTICED);
        world.time_to_take(1, "game");
        assert!((17 * SECOND..20 * SECOND).contains(&(world.now() - began)));
        world.heal();
        world.run(NOTICED);
        assert_eq!(world.holders("game"), [1]);
        assert_eq!(world.record.lock().releases, [("game".to_owned(), (0, 1), ReleaseReason::Conflict)]);
        let report =
            world.simulation.on(0, SECOND, async |node| roomcast::status::Report::collect(&node)).unwrap();
        assert_eq!((report.keys, report.counters["key_conflicts"]), (0, 1));
    });
}

#[test]
fn a_minority_claims_nothing_for_a_minute() {
    play(3, |world| {
        world.isolate(&[2]);
        assert!((55 * SECOND..62 * SECOND).contains(&world.time_to_take(2, "new")));
    });
}

#[test]
fn of_two_halves_the_one_with_the_lowest_id_goes_on_and_the_other_after_the_outage() {
    play(4, |world| {
        world.isolate(&[0, 3]);
        world.claim(&[1], "waits");
        assert!(world.time_to_take(3, "new") < NOTICED);
        world.run(9 * SECOND);
        assert!(world.holders("waits").is_empty());
        world.heal();
        world.run(2 * SECOND);
        assert_eq!(world.holders("waits"), [1]);
    });
}

#[test]
fn servers_that_start_or_end_during_a_partition_make_no_second_majority() {
    play(3, |world| {
        world.isolate(&[0, 3, 4]);
        world.start(3);
        world.start(4);
        world.time_to_take(1, "new");
        world.simulation.rule(2, 0, &Default::default());
        world.kill(2);
        world.simulation.rule(0, 2, &Default::default());
        for _ in 0..20 {
            world.claim(&[0, 3, 4], "new");
            world.run(SECOND / 2);
        }
        assert_eq!(world.holders("new"), [1]);
    });
}

#[test]
fn new_servers_that_reach_only_each_other_leave_a_stalled_holder_its_key() {
    play(1, |world| {
        world.freeze(0);
        world.start(1);
        world.start(2);
        for _ in 0..15 {
            world.claim(&[1, 2], "game");
            world.run(SECOND);
        }
        world.heal();
        world.time_to_take(1, "new");
        assert_eq!(world.holders("game"), [0]);
        assert_eq!(world.record.lock().doubles, []);
    });
}

#[test]
fn new_servers_wait_for_a_silent_seed_for_half_a_minute() {
    play(1, |world| {
        world.freeze(0);
        world.start(1);
        world.start(2);
        assert!((29 * SECOND..32 * SECOND).contains(&world.time_to_take(1, "game")));
        world.start(3);
        assert!(world.time_to_take(3, "new") < NOTICED);
    });
}

#[test]
fn a_lone_server_waits_no_longer_for_a_silent_seed() {
    play(1, |world| {
        world.freeze(0);
        world.start(1);
        assert!((29 * SECOND..32 * SECOND).contains(&world.time_to_take(1, "game")));
    });
}

#[test]
fn the_only_survivor_of_three_claims_again_within_a_minute() {
    play(3, |world| {
        world.isolate(&[2]);
        world.kill(0);
        world.kill(1);
        world.run(5 * SECOND);
        world.heal();
        assert!(world.time_to_take(2, "game") < 56 * SECOND);
    });
}

#[test]
fn an_instant_restart_frees_the_keys_within_seconds() {
    for_servers([2, 3], |world| {
        for (crashed, other) in [(0, 1), (1, 0), (0, 1)] {
            let began = world.now();
            world.restart_at_once(crashed);
            world.time_to_take(other, "game");
            assert!(world.now() - began < SECOND, "{:?}", world.now() - began);
            world.run(NOTICED + SECOND / 3);
        }
    });
}

#[test]
fn a_restart_of_the_only_seed_splits_no_key() {
    seeded::play([1, 2], |seed| {
        let mut world = World::empty(seed, 1, 600 * SECOND);
        world.has_one_seed = true;
        (0..2).for_each(|server| world.start(server));
        world.run(NOTICED);
        world.time_to_take(1, "game");
        for down_ms in [0, 700, 2_000, 8_000, 40_000] {
            if down_ms == 0 {
                world.restart_at_once(0);
            } else {
                if seed == 1 {
                    world.kill(0)
                } else {
                    world.leave(0)
                }
                world.run(SECOND / 2 + Duration::from_millis(down_ms));
                world.start(0);
            }
            world.claim(&[0], "game");
            assert!(world.time_to_take(0, &format!("after {down_ms}")) < NOTICED + AT_ONCE, "{down_ms}");
            world.run(SECOND);
            assert_eq!(world.record.lock().doubles, [], "{down_ms}");
        }
    });
}

#[test]
fn a_short_stall_behind_a_rejecting_firewall_splits_no_key() {
    play(3, |world| {
        world.simulation.reject_probes(0);
        world.run(40 * SECOND);
        world.freeze(0);
        for _ in 0..8 {
            world.claim(&[1], "game");
            world.run(SECOND);
        }
        world.heal();
        world.run(NOTICED);
        assert_eq!(world.holders("game"), [0]);
        assert_eq!(world.record.lock().doubles, []);
    });
}

#[test]
fn a_paused_holder_saves_only_the_keys_that_nobody_has_taken() {
    play(3, |world| {
        world.time_to_take(0, "untouched");
        world.freeze(0);
        world.time_to_take(1, "game");
        world.leave(1);
        world.run(70 * SECOND);
        world.heal();
        assert!(!world.holds(0, "game") && !world.holds(0, "untouched"));
        world.run(2 * NOTICED);
        assert!(!world.holds(0, "game") && world.holds(0, "untouched"));
        world.leave(0);
        world.run(NOTICED);
        assert_eq!(reasons(world, 0), [ReleaseReason::Conflict, ReleaseReason::Shutdown]);
    });
}

#[test]
fn a_paused_holder_saves_nothing_if_nobody_can_vouch_for_it() {
    play(2, |world| {
        world.freeze(0);
        world.time_to_take(1, "game");
        world.leave(1);
        world.run(NOTICED);
        world.heal();
        world.leave(0);
        world.run(25 * SECOND);
        assert_eq!(reasons(world, 0), [ReleaseReason::Conflict]);
    });
}

#[test]
fn a_pause_of_all_servers_loses_no_key() {
    for_servers([1, 3], |world| {
        world.servers(State::Running).into_iter().for_each(|server| world.freeze(server));
        world.run(100 * SECOND);
        world.heal();
        world.run(2 * NOTICED);
        assert!(world.holds(0, "game"));
    });
}

#[test]
fn a_pause_of_all_servers_loses_no_key_if_one_ends_with_it() {
    play(3, |world| {
        (0..3).for_each(|server| world.freeze(server));
        world.run(25 * SECOND);
        world.kill(2);
        world.heal();
        world.run(25 * SECOND);
        assert!(world.holds(0, "game"));
    });
}

#[test]
fn a_lone_paused_holder_saves_nothing_after_a_newer_server_has_taken_keys() {
    play(2, |world| {
        world.leave(1);
        world.run(NOTICED);
        world.freeze(0);
        world.start(1);
        world.time_to_take(1, "game");
        world.run(20 * SECOND);
        world.heal();
        assert!(!world.holds(0, "game"));
        world.run(2 * NOTICED);
        assert_eq!(reasons(world, 0), [ReleaseReason::Conflict]);
    });
}

#[test]
fn a_dead_seed_delays_no_key_in_a_rolling_restart() {
    play(3, |world| {
        world.isolate(&[2]);
        world.kill(2);
        world.run(35 * SECOND);
        for server in [0, 1] {
            world.leave(server);
            world.run(2 * SECOND);
            world.start(server);
            assert!(world.time_to_take(server, &format!("on {server}")) < 2 * NOTICED);
        }
    });
}

/// Like [`play`], once for each number of servers.
fn for_servers(numbers: [u64; 2], scene: impl Fn(&mut World) + Sync) {
    seeded::play(numbers, |seed| scene(&mut with_game(seed, seed as usize)));
}

fn reasons(world: &World, server: usize) -> Vec<ReleaseReason> {
    let record = world.record.lock();
    record.releases.iter().filter(|(_, (by, _), _)| *by == server).map(|(.., reason)| *reason).collect()
}
