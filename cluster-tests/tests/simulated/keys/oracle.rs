//! Random claims, releases, deploys, crashes, instant restarts, stalls, partitions, broken links and rejecting firewalls,
//! with two to seven servers. `just key-oracle` plays many seeds.

use std::fmt;
use std::ops::AddAssign;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use roomcast::ReleaseReason;
use serde::{Deserialize, Serialize};

use super::world::{MAX_SERVERS, SECOND, State, World};
use crate::seeded;

const ROUND: Duration = Duration::from_millis(250);
const RESUME_WINDOW_MS: u64 = 15_000;
/// The longest wait of a claim, and the time for its last look.
const CLAIM_TIME: Duration = Duration::from_millis(20_500);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Tally {
    claims: u64,
    wins: u64,
    undecided: u64,
    conflicts: u64,
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.claims += other.claims;
        self.wins += other.wins;
        self.undecided += other.undecided;
        self.conflicts += other.conflicts;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { claims, wins, undecided, conflicts } = self;
        write!(f, "{claims} claims, {wins} wins, {undecided} undecided, {conflicts} conflicts")
    }
}

#[test]
fn no_key_has_two_holders_within_the_promise_or_after_a_heal() {
    seeded::play_and_sum(1..=if support::runs_slow_tests() { 24 } else { 2 }, |seed| {
        let mut world = World::new(seed, 2 + (seed % 6) as usize, 2 * SECOND);
        if seed % 5 == 0 {
            world.simulation.reject_probes(1);
        }
        play(&mut world, 3 * SECOND);
        for _ in 0..3 {
            let outage_ms = [world.dice.random_range(2_000..RESUME_WINDOW_MS), RESUME_WINDOW_MS];
            let outage_ms = *outage_ms.choose(&mut world.dice).unwrap();
            disturb(&mut world, Duration::from_millis(outage_ms));
            settle(&mut world);
            let record = world.record.lock();
            assert_eq!(record.doubles, [], "two holders within the promise");
            assert!(record.releases.iter().all(|(.., reason)| *reason != ReleaseReason::Conflict));
        }
        if seed % 2 == 1 {
            pause(&mut world);
        }
        assert_eq!(world.record.lock().overwrites, [], "a save has begun after a later holder's");
        if seed % 4 == 0 {
            let outage = Duration::from_millis(world.dice.random_range(25_000..70_000));
            disturb(&mut world, outage);
            // Servers dial each other less often after a long outage.
            play(&mut world, 25 * SECOND);
            settle(&mut world);
        }
        let record = world.record.lock();
        let conflicts =
            record.releases.iter().filter(|(.., reason)| *reason == ReleaseReason::Conflict).count();
        Tally {
            claims: record.claims,
            wins: record.wins,
            undecided: record.failures.len() as u64,
            conflicts: conflicts as u64,
        }
    });
}

/// Some keys are renewed before their idle time, some become idle and move, and some are new to all servers at once.
fn play(world: &mut World, time: Duration) {
    let end = world.now() + time;
    while world.now() < end {
        let mut servers = world.servers(State::Running);
        let round = world.now().as_millis() / ROUND.as_millis();
        world.claim(&servers, &format!("lasting {}", round % 4));
        if round.is_multiple_of(2) {
            world.claim(&servers, &format!("new {round}"));
        }
        servers.extend(world.servers(State::Leaving));
        for server in servers {
            let key = format!("moving {}", world.dice.random_range(0..12));
            world.claim(&[server], &key);
        }
        world.run(ROUND.min(end - world.now()));
    }
}

/// Some servers stall beyond the resume window, and one of the others may be replaced meanwhile.
fn pause(world: &mut World) {
    let mut running = world.servers(State::Running);
    running.shuffle(&mut world.dice);
    let count = if world.dice.random_bool(0.7) { 1 } else { world.dice.random_range(1..=running.len()) };
    running[..count].iter().for_each(|server| world.freeze(*server));
    eprintln!("{:?}: {:?} pause", world.now(), &running[..count]);
    let time = Duration::from_millis(world.dice.random_range(16_000..30_000));
    play(world, time);
    if let Some(&server) = running.get(count).filter(|_| world.dice.random_bool(0.5)) {
        world.leave(server);
        world.servers(State::Stopped).first().inspect(|successor| world.start(**successor));
        play(world, 3 * SECOND);
    }
    world.heal();
    // A holder for which nobody can vouch waits for the servers that have ended meanwhile.
    play(world, 22 * SECOND);
    settle(world);
}

/// Up to four faults and deploys overlap, and all faults end together.
fn disturb(world: &mut World, outage: Duration) {
    let began = world.now();
    let later = (0..world.dice.random_range(0..4)).map(|_| world.dice.random_range(Duration::ZERO..outage));
    let mut times: Vec<_> = later.chain([Duration::ZERO]).collect();
    times.sort_unstable();
    for time in times {
        play(world, (began + time).saturating_sub(world.now()));
        let fault = begin_fault(world);
        eprintln!("{:?}: {fault}", world.now());
    }
    play(world, (began + outage).saturating_sub(world.now()));
    world.heal();
    eprintln!("{:?}: healed {:?}", world.now(), world.states);
}

fn begin_fault(world: &mut World) -> String {
    let mut running = world.servers(State::Running);
    running.shuffle(&mut world.dice);
    let stopped = world.servers(State::Stopped).first().copied();
    let size = world.dice.random_range(1..running.len().max(2));
    match (world.dice.random_range(0..9), &running[..], stopped) {
        (0 | 1, [_, _, ..], _) => {
            let mut side = running[..size].to_vec();
            side.extend(world.servers(State::Stopped).into_iter().filter(|_| world.dice.random_bool(0.5)));
            world.isolate(&side);
            format!("{side:?} are cut off")
        }
        (2 | 3, &[first, second, ..], _) => {
            world.cut(first, second);
            format!("the link between {first} and {second} breaks")
        }
        (4, &[server, ..], _) => {
            world.freeze(server);
            format!("{server} stalls")
        }
        (5, &[server, _, ..], _) => {
            world.kill(server);
            format!("{server} crashes")
        }
        (6, &[server, ..], _) => {
            if world.dice.random_bool(0.5) {
                world.restart_at_once(server);
            } else {
                world.kill(server);
                world.start(server);
            }
            format!("{server} crashes and restarts")
        }
        (7, &[server, _, ..], _) => {
            world.leave(server);
            stopped.inspect(|successor| world.start(*successor));
            format!("{server} is replaced by {stopped:?}")
        }
        (.., Some(server)) => {
            world.start(server);
            format!("{server} starts")
        }
        _ => format!("all {MAX_SERVERS} servers go on"),
    }
}

/// After a heal, each key has at most one holder, every claim ends, and each server can take a key.
fn settle(world: &mut World) {
    let healed = world.now();
    play(world, 5 * SECOND);
    while world.record.lock().open.values().any(|(_, began)| *began < healed + 4 * SECOND) {
        assert!(world.now() < healed + 4 * SECOND + CLAIM_TIME, "a claim does not end");
        play(world, ROUND);
    }
    for server in world.servers(State::Running) {
        let time = world.time_to_take(server, &format!("only for {server} after {healed:?}"));
        eprintln!("{:?}: {server} has taken a key in {time:?}", world.now());
    }
    let record = world.record.lock();
    assert_eq!(record.holders.iter().find(|(_, holders)| holders.len() > 1), None, "after a heal");
    let failure =
        record.failures.iter().find(|(began, ..)| *began > healed && !world.may_be_minority(*began));
    assert_eq!(failure, None, "a claim after the heal has failed");
}
