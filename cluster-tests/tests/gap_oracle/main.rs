//! Replay in simulated clusters: servers and emitters end, stall and are partitioned, and an [`oracle`] judges every reconnect.
//!
//! `ROOMCAST_SEED_COUNT=1000 cargo test --release -p roomcast-testing --test gap_oracle every_verdict` is the sweep of all random tests. Each
//! prints how often the oracle applied each [excuse](tally::Excuse). The [`grid`] has a stricter check of its own.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod backlogs;
mod broken_links;
mod causes;
mod containers;
mod domains;
mod emitter;
mod emitters;
mod flushes;
mod grid;
mod guests;
mod hosts;
#[path = "../simulated/logs.rs"]
mod logs;
mod loops;
mod narrowing;
mod oracle;
mod ordinary;
mod overlaps;
mod reports;
#[path = "../simulated/seeded.rs"]
#[expect(dead_code, reason = "every play here returns counts")]
mod seeded;
mod selection;
mod server;
mod tally;
mod world;

use std::time::Duration;

use self::oracle::BUSY;
use self::server::Source;
use self::world::{CLIENTS, KEPT, LATE, LOBBY, SERVERS, World};

const SECOND: Duration = Duration::from_secs(1);
const FAULTS: usize = 9;

#[test]
fn every_verdict_is_right_whatever_happens() {
    seeded::play_and_sum(2..=if support::runs_slow_tests() { 5 } else { 2 }, anything);
}

#[test]
#[ignore = "slow"]
fn a_seed_repeats_what_clients_get() {
    seeded::play_twice(1, |seed| _ = anything(seed));
}

fn anything(seed: u64) -> tally::Tally {
    world::play(seed, async |world| {
        world.flush_rate = world.pick(&[0, 5, 100]);
        for _ in 0..FAULTS {
            let client = world.cluster.pick(0..CLIENTS as u64) as usize;
            disturb_client(world, client).await;
            disturb_emitters(world);
            disturb_cluster(world).await;
            world.run_ms(0..2_000).await;
            // Idle pages get neither messages nor positions for a long time.
            world.rate = world.pick(&[0, 5, 40, 40, 100]);
        }
    })
}

async fn disturb_client(world: &mut World<'_>, client: usize) {
    let room = format!("added {}", world.now().as_millis());
    match world.cluster.pick(0..8) {
        0 | 1 => {
            let away = world.pick_ms(0..8_000);
            world.disconnect(client, away);
        }
        2 => {
            let away = world.pick_ms(10_000..30_000);
            world.disconnect(client, away);
        }
        3 => world.clients[client].asleep_until = world.now() + world.pick_ms(0..10_000),
        4 => world.add(client, &room),
        5 => {
            if let Some(room) = world.rooms_of(client).pop().filter(|room| room.starts_with("added")) {
                world.remove(client, &room);
            }
        }
        // Interrupts its replays.
        6 => {
            for _ in 0..3 {
                let away = world.pick_ms(0..600);
                world.disconnect(client, away);
                world.run(away).await;
                world.run_ms(20..200).await;
            }
        }
        _ => {
            let server = world.any_server();
            world.say(server, Some(LOBBY), Source::Unkept);
        }
    }
}

/// A pause or a partition lasts at least through the next fault of the cluster, which may replace all servers.
fn disturb_emitters(world: &mut World<'_>) {
    world.job_rate = world.pick(&[0, 0, 1, 3]);
    for emitter in world.emitters() {
        match world.cluster.pick(0..14) {
            0..4 => world.pause_emitter(emitter),
            4 => {
                let one = vec![world.any_server()];
                let servers = world.pick(&[one, Vec::from_iter(0..SERVERS)]);
                world.cut_emitter(emitter, &servers);
            }
            5 => world.kill_emitter(emitter),
            6 => {
                world.resume_emitter(emitter);
                world.close_emitter(emitter);
            }
            _ => world.resume_emitter(emitter),
        }
    }
    if world.emitters().len() < 2 {
        world.start_emitter(usize::MAX);
    }
}

async fn disturb_cluster(world: &mut World<'_>) {
    let (server, has_others) = (world.any_server(), world.serving().len() > 1);
    let longest = world.pick(&[2_000, 2_000, 9_000, 25_000]);
    match world.cluster.pick(0..10) {
        0 | 1 => roll_out(world).await,
        2 if has_others => {
            world.drain(server);
            world.drained().await;
        }
        3 | 4 if has_others => world.kill(server).await,
        5 if has_others => {
            let silence = world.stall(server).await;
            world.run_ms(0..longest).await;
            world.resume(silence).await;
            world.run_ms(3_000..4_000).await;
        }
        6 => {
            let silence = world.isolate(server).await;
            let (client, away) = (world.cluster.pick(0..CLIENTS as u64) as usize, world.pick_ms(0..longest));
            world.disconnect(client, away);
            world.run_ms(0..longest).await;
            world.resume(silence).await;
            world.run_ms(3_000..4_000).await;
        }
        7 => {
            let by = world.pick_ms(100..60_000);
            world.jump_clock(server, by);
        }
        8 => {
            world.is_busy = true;
            let away = world.pick_ms(0..5_000);
            world.disconnect(0, away);
            world.run_ms(2_000..5_000).await;
            world.is_busy = false;
        }
        _ => {}
    }
    while world.serving().len() < 3 && world.cluster.pick(0..4) > 0 {
        start_one(world).await;
    }
}

async fn start_one(world: &mut World<'_>) {
    let (server, skew_ms) = (world.pick(&world.unused()), world.pick(&[0, 0, 0, 0, 30, -30, -5_000]));
    world.start(server, skew_ms).await;
}

/// Replaces all servers, with a random surge and speed.
async fn roll_out(world: &mut World<'_>) {
    let (old, surge, pause) = (world.serving(), world.pick(&[1, 3]), world.pick(&[1, 50, 1_000]));
    for batch in old.chunks(surge) {
        while world.unused().len() < batch.len() {
            world.run_ms(20..21).await;
        }
        for _ in batch {
            start_one(world).await;
        }
        for server in batch {
            world.drain(*server);
            world.run_ms(0..pause).await;
        }
    }
    world.drained().await;
}

/// Plays a directed test with one seed. The oracle judges it, too.
fn directed(test: impl AsyncFn(&mut World<'_>) + Sync) {
    seeded::play_and_sum([1], |seed| world::play(seed, &test));
}

/// Reconnects a client, and returns the reasons for all its incomplete replays so far.
async fn reconnect(world: &mut World<'_>, client: usize) -> Vec<String> {
    world.clients[client].back.0 = world.now();
    let end = world.now() + 30 * SECOND;
    while !world.is_live(client) {
        assert!(world.now() < end, "client {client} gets no verdict");
        world.run_ms(20..21).await;
    }
    let mut reasons: Vec<String> =
        world.clients[client].witness.reasons().into_iter().map(str::to_owned).collect();
    reasons.dedup();
    reasons
}

/// Waits until client 0 is in all its rooms, and then disconnects it until [`reconnect`].
async fn go_away(world: &mut World<'_>) {
    reconnect(world, 0).await;
    world.disconnect(0, 1_000 * SECOND);
    world.run(SECOND).await;
}

#[test]
fn a_gap_survives_all_servers_draining_at_once() {
    directed(async |world| {
        go_away(world).await;
        for _ in 0..2 {
            let old = world.serving();
            for server in world.unused() {
                world.start(server, 0).await;
            }
            old.into_iter().for_each(|server| world.drain(server));
            world.drained().await;
        }
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_handover_waits_when_all_successors_are_slow() {
    directed(async |world| {
        go_away(world).await;
        world.drain(0);
        world.drained().await;
        world.start(0, 0).await;
        world.run(SECOND).await;
        world.cluster.delay([1], [0, 2], Duration::from_millis(400)).await;
        world.drain(1);
        world.drained().await;
        world.cluster.heal().await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
fn a_gap_survives_one_crash_but_not_a_second_one() {
    directed(async |world| {
        go_away(world).await;
        world.kill(0).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        world.start(0, 0).await;
        world.run(2 * SECOND).await;
        go_away(world).await;
        world.kill(1).await;
        world.run(4 * SECOND).await;
        world.kill(2).await;
        assert_eq!(reconnect(world, 0).await, ["lost"]);
    });
}

/// The successor is the last to learn of the first crash, and must not mistake that moment for the time of the crash.
#[test]
#[ignore = "slow"]
fn a_gap_that_begins_right_after_a_restart_survives_the_next_crash() {
    directed(async |world| {
        go_away(world).await;
        world.kill(0).await;
        world.start(0, 0).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        world.disconnect(0, 1_000 * SECOND);
        world.kill(1).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_page_can_replay_for_the_whole_retention_time_and_no_longer() {
    directed(async |world| {
        reconnect(world, 0).await;
        world.run(15 * SECOND).await;
        world.disconnect(0, 1_000 * SECOND);
        world.run(KEPT - 5 * SECOND).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        go_away(world).await;
        world.run(KEPT + SECOND).await;
        assert_eq!(reconnect(world, 0).await, ["expired"]);
    });
}

#[test]
fn a_busy_room_evicts_only_its_own_messages() {
    directed(async |world| {
        go_away(world).await;
        world.disconnect(4, 1_000 * SECOND);
        world.is_busy = true;
        world.run(4 * SECOND).await;
        world.is_busy = false;
        assert!(!world.rooms_of(4).contains(&BUSY.to_owned()));
        assert_eq!(reconnect(world, 4).await, [""; 0]);
        assert_eq!(reconnect(world, 0).await, ["evicted"]);
    });
}

#[test]
fn a_source_without_replay_makes_a_gap_incomplete() {
    directed(async |world| {
        go_away(world).await;
        world.say(1, Some("user 0"), Source::Unkept);
        world.run(SECOND).await;
        assert_eq!(reconnect(world, 0).await, ["unkept"]);
    });
}

#[test]
fn a_stalled_server_holds_back_only_its_own_messages_and_the_verdict() {
    directed(async |world| {
        go_away(world).await;
        let [stalled, other] = [0, 1].map(|server| world.say(server, Some("user 0"), Source::Adapter));
        world.run(SECOND).await;
        let silence = world.stall(0).await;
        world.clients[0].back = (world.now(), Some(2));
        world.run(SECOND).await;
        let has =
            |world: &World<'_>| [stalled, other].map(|id| world.clients[0].witness.got.contains_key(&id));
        assert_eq!(has(world), [false, true]);
        world.run(10 * SECOND).await;
        assert!(!world.clients[0].page.is_live(&None));
        world.resume(silence).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert_eq!(has(world), [true, true]);
    });
}

/// Each room has its own backfill, and the stalled server responds to one before the other.
#[test]
#[ignore = "slow"]
fn a_message_to_two_rooms_does_not_hide_the_gap_of_the_second_one() {
    directed(async |world| {
        go_away(world).await;
        world.rate = 0;
        let mut ids: Vec<usize> = (0..300).map(|_| world.say(0, Some(LATE), Source::Adapter)).collect();
        ids.push(world.say_to(0, Some("user 0"), Some(LATE), Source::Adapter));
        world.run(SECOND).await;
        let silence = world.stall(0).await;
        world.clients[0].back = (world.now(), Some(2));
        world.run(6 * SECOND).await;
        world.resume(silence).await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        assert!(ids.iter().all(|id| world.clients[0].witness.got.contains_key(id)));
    });
}

/// The client was added to the second room while it was away. The slow link makes the backfill last.
#[test]
fn a_message_to_a_new_room_does_not_overtake_the_replay_of_the_same_call() {
    directed(async |world| {
        go_away(world).await;
        world.rate = 0;
        let missed = world.say(1, Some("user 0"), Source::Adapter);
        world.add(0, "added");
        world.run(SECOND).await;
        world.cluster.delay([0], [2], Duration::from_millis(140)).await;
        world.clients[0].back = (world.now(), Some(0));
        world.run_ms(60..61).await;
        let later = world.say_to(1, Some("user 0"), Some("added"), Source::Adapter);
        assert_eq!(reconnect(world, 0).await, [""; 0]);
        world.cluster.heal().await;
        let got = &world.clients[0].witness.got;
        assert!(got[&missed] <= got[&later]);
    });
}

#[test]
#[ignore = "slow"]
fn a_connected_page_is_notified_of_messages_lost_in_a_split() {
    directed(async |world| {
        reconnect(world, 0).await;
        let silence = world.isolate(world.server_of(0).unwrap()).await;
        world.run(30 * SECOND).await;
        world.resume(silence).await;
        world.run(5 * SECOND).await;
        assert_eq!(reconnect(world, 0).await, ["lost"]);
    });
}

/// The server crashes while it can reach only one of the two others.
#[test]
fn a_connected_page_gets_the_last_messages_of_a_crashed_server() {
    directed(async |world| {
        for (client, server) in [(0, 1), (1, 2)] {
            world.disconnect(client, Duration::ZERO);
            world.clients[client].back.1 = Some(server);
            reconnect(world, client).await;
        }
        world.rate = 0;
        world.cluster.partition([0], [1]).await;
        let last = world.say(0, Some(LOBBY), Source::Adapter);
        world.run(SECOND / 5).await;
        world.kill(0).await;
        world.cluster.heal().await;
        world.run(5 * SECOND).await;
        assert!(world.clients[0].witness.got.contains_key(&last));
    });
}

#[test]
fn a_client_that_does_not_read_for_a_while_catches_up_from_the_log() {
    directed(async |world| {
        reconnect(world, 4).await;
        world.clients[4].asleep_until = world.now() + 3 * SECOND;
        let mut ids = Vec::new();
        for _ in 0..100 {
            ids.extend((0..20).map(|_| world.say(0, Some("user 4"), Source::Adapter)));
            world.run_ms(20..21).await;
        }
        world.run(10 * SECOND).await;
        assert!(ids.iter().all(|id| world.clients[4].witness.got.contains_key(id)));
        assert_eq!((reconnect(world, 4).await.len(), world.clients[4].page.duplicates), (0, 0));
    });
}

/// The slow link makes the backfill last. Any message that is not replayed would overtake a broadcast that waits for it.
#[test]
fn a_broadcast_to_the_namespace_is_not_overtaken_after_a_reconnect() {
    directed(async |world| {
        go_away(world).await;
        world.rate = 0;
        world.clients[0].has_quick_handler = true;
        world.cluster.delay([0], [2], Duration::from_millis(140)).await;
        world.clients[0].back = (world.now(), Some(0));
        world.run_ms(60..61).await;
        let id = world.say(1, None, Source::Adapter);
        world.run_ms(60..61).await;
        assert!(world.clients[0].witness.got.contains_key(&id) && !world.clients[0].page.is_live(&None));
        world.cluster.heal().await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

#[test]
fn a_broadcast_to_the_namespace_is_not_overtaken_on_a_server_that_started_in_the_gap() {
    directed(async |world| {
        reconnect(world, 0).await;
        world.rate = 0;
        world.disconnect(0, 1_000 * SECOND);
        world.run(SECOND / 10).await;
        let missed = world.say(1, None, Source::Adapter);
        world.start(3, 0).await;
        world.run(SECOND / 2).await;
        world.cluster.delay([3], [2], Duration::from_millis(140)).await;
        world.clients[0].has_quick_handler = true;
        world.clients[0].back = (world.now(), Some(3));
        world.run_ms(60..61).await;
        let live = world.say(1, None, Source::Adapter);
        world.run_ms(60..61).await;
        assert!(!world.clients[0].page.is_live(&None));
        assert_eq!([missed, live].map(|id| world.clients[0].witness.got.contains_key(&id)), [true; 2]);
        world.cluster.heal().await;
        assert_eq!(reconnect(world, 0).await, [""; 0]);
    });
}

/// The isolated server converts the time of the join with the old clock offset, and takes its own broadcasts for earlier ones.
#[test]
fn a_join_that_a_server_hears_of_late_after_a_clock_jump_is_reported_once() {
    let test = async |world: &mut World<'_>| {
        reconnect(world, 0).await;
        // The joins of the last 5 s before a jump are reported too.
        world.run(6 * SECOND).await;
        let server = world.server_of(0).unwrap();
        let isolated = (server + 1) % 3;
        let silence = world.isolate(isolated).await;
        // A longer jump would count as a stall after which the others have given up.
        world.jump_clock(server, 12 * SECOND);
        world.run(SECOND).await;
        world.add_on(server, 0, "added");
        world.run(SECOND / 2).await;
        world.say(isolated, Some("added"), Source::Adapter);
        world.run(SECOND).await;
        world.resume(silence).await;
        world.run(3 * SECOND).await;
        assert_eq!(world.clients[0].witness.reasons(), ["lost"]);
    };
    seeded::play_and_sum([1, 3], |seed| world::play(seed, test));
}

#[test]
fn a_client_that_has_left_a_room_gets_no_late_messages_there() {
    directed(async |world| {
        world.add(0, "added");
        world.run(SECOND).await;
        go_away(world).await;
        let late = world.say(0, Some("added"), Source::Adapter);
        world.run(SECOND).await;
        let silence = world.stall(0).await;
        world.clients[0].back = (world.now(), Some(1));
        world.run(SECOND).await;
        world.remove(0, "added");
        world.run(SECOND).await;
        world.resume(silence).await;
        reconnect(world, 0).await;
        let client = &world.clients[0];
        assert!(!client.witness.got.contains_key(&late) && !client.page.has_ticket(&Some("added".into())));
    });
}
