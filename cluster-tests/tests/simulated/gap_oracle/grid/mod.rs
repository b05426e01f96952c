//! Plays every pair of a lasting fault and an event during it. [`check`] has the one rule that all cells must keep.
//!
//! A seed is the number of a cell. Seeds beyond the last cell repeat the grid, with the event at a random time. `just grid` plays all cells.

mod check;
mod stage;

use roomcast_testing::{Cluster, Setup};

use self::check::Counts;
use self::stage::{SERVERS, Stage};
use crate::seeded;

/// What happens to the network or a server, for some time.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Stall(usize),
    Isolation(usize),
    BrokenLink(usize, usize),
    /// The packets from the first server to the second are lost.
    OneWay(usize, usize),
    /// Servers 0 and 1 are cut off from the others.
    Split,
    /// The machine fails for good.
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
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Cell {
    fault: Fault,
    seconds: u32,
    event: Event,
    load: Load,
}

impl Cell {
    /// Whether it has a single short fault, after which no client may be told "incomplete".
    fn is_harmless(&self) -> bool {
        // A host that rejects all others cannot be told from a crashed one.
        let seems_crashed = matches!(self.fault, Fault::Rejection(_, [_, _, ..]));
        let is_single = matches!(self.event, Event::Nothing | Event::FirstJoin(_) | Event::Reconnect(_));
        self.seconds <= 10 && self.load == Load::Light && is_single && !seems_crashed
    }
}

fn cells() -> Vec<Cell> {
    use Event::{Crash, CrashTwo, Drain, FirstJoin, Nothing, Reconnect, Second, Start};
    use Fault::{BrokenLink, Failure, Isolation, OneWay, Rejection, Split, Stall};
    let mut cells = Vec::new();
    let mut add = |faults: &[Fault], seconds: &[u32], events: &[Event]| {
        for (&fault, &seconds) in faults.iter().flat_map(|fault| seconds.iter().map(move |it| (fault, it))) {
            for &event in events {
                cells.extend([Load::Light, Load::Heavy].map(|load| Cell { fault, seconds, event, load }));
            }
        }
    };
    let on = |server| [Drain(server), Crash(server), FirstJoin(server), Reconnect(server)];
    let second = [Stall(2), Isolation(2), BrokenLink(1, 2)].map(Second);
    let events = [&[Nothing, Start][..], &on(0), &on(2), &second].concat();
    add(&[Stall(0), Isolation(0), BrokenLink(0, 1), OneWay(0, 1)], &[3, 10, 25], &events);
    add(&[OneWay(0, 1)], &[3, 10, 25], &on(1));
    add(&[Split, Stall(0)], &[10], &[CrashTwo(2)]);
    add(&[Split], &[10, 25], &[Start, Crash(0), Reconnect(0)]);
    add(&[Failure(0)], &[25], &[Nothing, Start, Drain(2), Crash(2), Second(Stall(2))]);
    add(&[Isolation(0), BrokenLink(0, 1)], &[40], &[Crash(0), Drain(0), Reconnect(1)]);
    let rejections = [
        Rejection(&[0], &[1]),
        Rejection(&[0], &[1, 2, 3]),
        Rejection(&[0, 1], &[2, 3]),
        Rejection(&[0, 1, 2, 3], &[0, 1, 2, 3]),
    ];
    add(&rejections, &[10], &[Reconnect(0), Reconnect(2), Crash(0)]);
    cells
}

fn play(seed: u64) -> Counts {
    let cells = cells();
    let cell = cells[seed as usize % cells.len()];
    let configure = |config: &mut roomcast::Config| config.missed.memory_bytes = 600_000;
    let mut counts = Counts::default();
    println!("{cell:?}");
    Cluster::simulate(Setup { servers: SERVERS + 1, seed, configure, ..Setup::default() }, async |cluster| {
        let mut stage = Stage::new(cluster, cell.load).await;
        stage.play(cell, seed as usize >= cells.len()).await;
        let findings = stage.finish().await;
        assert!(findings.wrong.is_empty(), "{cell:?}: {:#?}", findings.wrong);
        counts = findings.counts;
        assert!(counts.owed > 0, "the play proves nothing: {counts}");
        assert!(!cell.is_harmless() || counts.told == 0, "{cell:?} has made clients reload: {counts}");
    });
    counts
}

#[test]
#[ignore = "it takes minutes without optimisation, so `just grid` plays it"]
fn no_pair_of_faults_hides_a_flushed_message() {
    seeded::play_and_sum(0..cells().len() as u64, play);
}

/// Each of these cells needs another rule of the engine.
#[test]
fn a_sample_of_pairs_hides_no_flushed_message() {
    let cells = cells();
    let seed = |(fault, seconds, event, load)| {
        cells.iter().position(|cell| *cell == Cell { fault, seconds, event, load }).unwrap() as u64
    };
    let sample = [
        (Fault::Stall(0), 10, Event::Crash(2), Load::Light),
        (Fault::Isolation(0), 3, Event::Start, Load::Light),
        (Fault::BrokenLink(0, 1), 25, Event::Drain(0), Load::Heavy),
        (Fault::Stall(0), 10, Event::CrashTwo(2), Load::Heavy),
        (Fault::Rejection(&[0], &[1]), 10, Event::Reconnect(0), Load::Light),
    ];
    seeded::play_and_sum(sample.map(seed), play);
}
