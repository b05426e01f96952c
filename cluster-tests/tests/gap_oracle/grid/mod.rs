//! Plays every pair of a lasting fault and an event during it. [`check`] has the rule for clients, and [`progress`] the one for calls.
//!
//! A seed is the number of a cell. Seeds beyond the last cell repeat the grid, with the event at a random time. `just grid` plays all cells.

mod check;
mod progress;
mod stage;

use roomcast_testing::{Cluster, Setup};

use self::check::Counts;
use self::stage::{SERVERS, STATS, Stage};
use crate::seeded;

/// The needless verdicts of all cells: see [`Counts`]. Only a fix for safety may raise them.
const NEEDLESS: usize = 1_757;
const NEEDLESS_ROOMS: usize = 3_873;

/// What happens to the network or a server, for some time.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    Stall(usize),
    Isolation(usize),
    BrokenLink(usize, usize),
    /// The packets from the first server to the second are lost.
    OneWay(usize, usize),
    /// Servers 0 and 1 are cut off from the others.
    Split,
    /// The machine fails for good, with all its servers.
    Failure(usize),
    /// Firewalls between these two groups of servers reject packets, so the ports seem closed.
    Rejection(&'static [usize], &'static [usize]),
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Nothing,
    Start,
    Drain(usize),
    Crash(usize),
    /// This server and the next one.
    CrashTwo(usize),
    /// Twice, three new servers exit before they have emitted.
    BadRelease,
    /// A new server emits and flushes, and its DNS answers after 2 s.
    LateDns,
    /// The same for one that never gets an answer, and drains while it is unready.
    NoDns,
    FirstJoin(usize),
    Reconnect(usize),
    /// It lasts 10 s.
    Second(Fault),
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Load {
    Light,
    /// Small client buffers, large messages that fill the logs, and a client that moves all the time.
    Heavy,
    /// The light load, and an emitter that flushes each message.
    Emitter,
}

/// The failure domain of each server.
type Hosts = &'static [&'static str];
const UNNAMED: Hosts = &[];
const MACHINES: Hosts = &["a", "b", "c", "d", "e"];
/// [`Fault::Split`] cuts the first node off.
const NODES: Hosts = &["a", "a", "b", "c", "c"];

#[derive(Debug, Clone, Copy, PartialEq)]
struct Cell {
    hosts: Hosts,
    fault: Fault,
    seconds: u32,
    event: Event,
    load: Load,
}

impl Cell {
    /// Whether it has a single operation, a single short fault or the failure of one named domain, after which no client may be told "incomplete".
    fn is_ordinary(&self) -> bool {
        // A host that rejects all others cannot be told from a crashed one.
        let seems_crashed = matches!(self.fault, Fault::Rejection(_, [_, _, ..]));
        let is_single = matches!(self.event, Event::Nothing | Event::FirstJoin(_) | Event::Reconnect(_));
        // Two domains remain.
        let is_spare = self.hosts == MACHINES && matches!(self.event, Event::Drain(_));
        let is_domain_failure = self.hosts != UNNAMED
            && matches!(self.fault, Fault::Failure(_))
            && (is_single || self.event == Event::Start || is_spare);
        self.load != Load::Heavy
            && (self.fault == Fault::None
                || is_domain_failure
                || (self.seconds <= 10 && is_single && !seems_crashed))
    }
}

fn cells() -> Vec<Cell> {
    use Event::{Crash, CrashTwo, Drain, FirstJoin, Nothing, Reconnect, Second, Start};
    use Fault::{BrokenLink, Failure, Isolation, OneWay, Rejection, Split, Stall};
    let mut cells = Vec::new();
    let mut add = |hosts: Hosts, faults: &[Fault], seconds: &[u32], events: &[Event]| {
        for (&fault, &seconds) in faults.iter().flat_map(|fault| seconds.iter().map(move |it| (fault, it))) {
            for &event in events {
                cells.extend([Load::Light, Load::Heavy].map(|load| Cell {
                    hosts,
                    fault,
                    seconds,
                    event,
                    load,
                }));
            }
        }
    };
    let on = |server| [Drain(server), Crash(server), FirstJoin(server), Reconnect(server)];
    let second = [Stall(2), Isolation(2), BrokenLink(1, 2)].map(Second);
    let events = [&[Nothing, Start][..], &on(0), &on(2), &second].concat();
    add(UNNAMED, &[Stall(0), Isolation(0), BrokenLink(0, 1), OneWay(0, 1)], &[3, 10, 25], &events);
    add(UNNAMED, &[OneWay(0, 1)], &[3, 10, 25], &on(1));
    add(UNNAMED, &[Split, Stall(0)], &[10], &[CrashTwo(2)]);
    add(UNNAMED, &[Split], &[10, 25], &[Start, Crash(0), Reconnect(0)]);
    add(UNNAMED, &[Failure(0)], &[25], &[Nothing, Start, Drain(2), Crash(2), Second(Stall(2))]);
    add(UNNAMED, &[Isolation(0), BrokenLink(0, 1)], &[40], &[Crash(0), Drain(0), Reconnect(1)]);
    let rejections = [
        Rejection(&[0], &[1]),
        Rejection(&[0], &[1, 2, 3]),
        Rejection(&[0, 1], &[2, 3]),
        Rejection(&[0, 1, 2, 3], &[0, 1, 2, 3]),
    ];
    add(UNNAMED, &rejections, &[10], &[Reconnect(0), Reconnect(2), Crash(0)]);
    add(MACHINES, &[Isolation(0)], &[25, 40], &events);
    add(MACHINES, &[Stall(0), BrokenLink(0, 1)], &[25], &events);
    add(NODES, &[Split], &[10, 25, 40], &events);
    add(NODES, &[Isolation(0), Isolation(3)], &[25], &events);
    add(NODES, &rejections, &[10], &[Reconnect(0), Reconnect(2), Crash(0)]);
    for hosts in [MACHINES, NODES] {
        add(hosts, &[Failure(0)], &[25], &[&[Nothing, Start][..], &on(2), &second].concat());
    }
    let starts = [Event::BadRelease, Event::LateDns, Event::NoDns];
    for hosts in [UNNAMED, NODES] {
        add(hosts, &[Fault::None], &[3], &[&starts[..], &[Start], &on(0)].concat());
        add(hosts, &[Stall(0), Isolation(0), BrokenLink(0, 1)], &[10], &starts);
        add(hosts, &[Failure(0)], &[25], &starts);
    }
    let has_emitter = |cell: &&Cell| {
        let is_long =
            cell.hosts == NODES && cell.seconds == 25 || cell.seconds == 10 && cell.fault == Stall(0);
        cell.load == Load::Light && (is_long || matches!(cell.fault, Fault::None | Failure(_)))
    };
    let more: Vec<_> =
        cells.iter().filter(has_emitter).map(|it| Cell { load: Load::Emitter, ..*it }).collect();
    [cells, more].concat()
}

fn play(seed: u64) -> Counts {
    let cells = cells();
    let cell = cells[seed as usize % cells.len()];
    let configure = |config: &mut roomcast::Config| config.missed.memory_bytes = 600_000;
    let mut counts = Counts::default();
    println!("{cell:?}");
    let setup = Setup { servers: SERVERS + 1, seed, configure, ..Setup::default() };
    Cluster::simulate_on_hosts(setup, cell.hosts, async |cluster| {
        let mut stage = Stage::new(cluster, cell).await;
        stage.play(cell, seed as usize >= cells.len()).await;
        let mut findings = stage.finish().await;
        stage.check_progress(cell, &mut findings).await;
        assert!(findings.wrong.is_empty(), "{cell:?}: {:#?}", findings.wrong);
        counts = findings.counts;
        assert!(counts.owed > 0, "the play proves nothing: {counts}");
        findings.told.retain(|(_, room)| cell.event != Event::LateDns || room.as_deref() != Some(STATS));
        assert!(!cell.is_ordinary() || findings.told.is_empty(), "{cell:?} reloads {:?}", findings.told);
    });
    counts
}

#[test]
#[ignore = "it takes minutes without optimisation, so `just grid` plays it"]
fn no_pair_of_faults_hides_a_flushed_message() {
    if let Some(counts) = seeded::play_and_sum(0..cells().len() as u64, play) {
        let has_risen = counts.needless > NEEDLESS || counts.needless_rooms > NEEDLESS_ROOMS;
        assert!(!has_risen, "more than {NEEDLESS} and {NEEDLESS_ROOMS} needless verdicts: {counts}");
    }
}

/// Each of these cells needs another rule of the engine.
#[test]
fn a_sample_of_pairs_hides_no_flushed_message() {
    let cells = cells();
    let seed = |(hosts, fault, seconds, event, load)| {
        cells.iter().position(|cell| *cell == Cell { hosts, fault, seconds, event, load }).unwrap() as u64
    };
    let sample = [
        (UNNAMED, Fault::Stall(0), 10, Event::Crash(2), Load::Light),
        (UNNAMED, Fault::Isolation(0), 3, Event::Start, Load::Light),
        (UNNAMED, Fault::BrokenLink(0, 1), 25, Event::Drain(0), Load::Heavy),
        (UNNAMED, Fault::Stall(0), 10, Event::CrashTwo(2), Load::Heavy),
        (UNNAMED, Fault::Rejection(&[0], &[1]), 10, Event::Reconnect(0), Load::Light),
        (NODES, Fault::Failure(0), 25, Event::Nothing, Load::Emitter),
        (NODES, Fault::None, 3, Event::NoDns, Load::Light),
    ];
    seeded::play_and_sum(sample.map(seed), play);
}
