//! Links that stay up, but are far behind. Overloaded servers and narrow networks have that effect.

use std::time::Duration;

use roomcast_testing::Rule;

use super::broken_links::{move_to, place};
use super::domains::NODES;
use super::oracle::BUSY;
use super::server::Source;
use super::world::{self, CLIENTS, LOBBY, World};
use super::{SECOND, directed, disturb_client, reconnect};
use crate::{logs, seeded};

const BYTES_PER_SECOND: u64 = 100_000;
const BALLAST: &str = "/ballast";

/// Queues bytes that occupy some links of a server for this many seconds.
async fn congest(world: &mut World<'_>, from: usize, to: &[usize], seconds: u64) {
    world.cluster.note(format!("s{from} is {seconds} s behind for {to:?}"));
    let namespace = format!("{BALLAST}{from}");
    for server in to {
        let name = namespace.clone();
        world
            .cluster
            .on(*server, async move |node| std::mem::forget(node.namespace(&name).unwrap().connect(|_| {})))
            .await;
        world.cluster.simulation().limit(from, *server, BYTES_PER_SECOND);
    }
    world.run(SECOND / 2).await;
    let emit = async move |node: roomcast::Node| {
        let namespace = node.namespace(&namespace).unwrap();
        for _ in 0..seconds * BYTES_PER_SECOND / 10_000 {
            namespace.all().emit(vec![7; 10_000]).unwrap();
        }
    };
    world.cluster.on(from, emit).await;
}

async fn relieve(world: &mut World<'_>, silence: usize) {
    for from in 0..3 {
        (0..3).filter(|to| *to != from).for_each(|to| world.cluster.simulation().limit(from, to, 0));
    }
    world.run(3 * SECOND).await;
    world.resume(silence).await;
}

/// Returns the reasons that a client gets on server 1, and the warnings.
async fn reconnect_behind(world: &mut World<'_>, seconds: u64) -> (Vec<String>, String) {
    logs::capture("roomcast=warn");
    let silence = world.silence();
    congest(world, 0, &[1], seconds).await;
    world.disconnect(0, SECOND);
    world.clients[0].back.1 = Some(1);
    world.run(Duration::from_secs(seconds)).await;
    relieve(world, silence).await;
    (reconnect(world, 0).await, logs::take())
}

#[test]
fn a_short_backlog_costs_no_reload() {
    directed(async |world| assert_eq!(reconnect_behind(world, 10).await, (Vec::new(), String::new())));
}

#[test]
fn a_backlog_beyond_the_resume_window_is_a_loss_that_the_log_explains() {
    directed(async |world| {
        let (reasons, log) = reconnect_behind(world, 20).await;
        assert!(!reasons.is_empty() && reasons.iter().all(|it| it == "lost"), "{reasons:?}");
        // The requests of server 0 wait in the same queue as its responses.
        assert_eq!(log.matches("has a link, but has not responded").count(), 2, "{log}");
        assert!(log.contains("node=s1 peer=s0") && log.contains("node=s0 peer=s1"), "{log}");
    });
}

/// Overflows the queue from server 0 to server 1, and returns as soon as client 0 has a message from behind the gap.
async fn overflow(world: &mut World<'_>) {
    let burst: Vec<_> = (0..40).map(|_| world.say(0, Some(BUSY), Source::Adapter)).collect();
    let end = world.now() + SECOND / 2;
    world.history.overflows.push(world.now()..end);
    loop {
        assert!(world.now() < end, "no gap");
        world.run_ms(20..21).await;
        let later = world.say(0, Some(LOBBY), Source::Adapter);
        let has = |id: &usize| world.clients[0].witness.got.contains_key(id);
        if burst.iter().find(|id| !has(id)).is_some_and(|lost| (*lost..later).any(|id| has(&id))) {
            return;
        }
    }
}

/// The rate limit delays the report of the second gap, and the other servers do not hear of that gap from server 1.
fn crash_after_two_gaps(pause: Duration) {
    seeded::play_and_sum([2], |seed| {
        world::play_with_short_queues(seed, async |world| {
            place(world).await;
            world.disconnect(1, 1_000 * SECOND);
            overflow(world).await;
            world.run(SECOND / 5).await;
            let reports = |world: &World<'_>| world.clients[0].witness.reasons().len();
            let rooms = reports(world);
            let silence = world.silence();
            for other in [0, 2] {
                world.cluster.disturb(1, other, Rule::cut()).await;
            }
            overflow(world).await;
            assert!(rooms > 0 && reports(world) == rooms, "the second report is delayed");
            world.run(pause).await;
            world.kill(1).await;
            world.resume(silence).await;
            let missed = world.say(2, Some(LOBBY), Source::Adapter);
            world.run_ms(60..61).await;
            assert_eq!(move_to(world, 0, 0).await, ["lost"]);
            assert_eq!(reports(world), 2 * rooms);
            assert!(world.clients[0].witness.got.contains_key(&missed), "the replay has what is left");
        })
    });
}

#[test]
fn a_client_is_told_of_a_gap_whose_report_a_crash_has_prevented() {
    crash_after_two_gaps(Duration::ZERO);
}

#[test]
fn a_crash_after_a_delayed_report_costs_no_further_reload() {
    crash_after_two_gaps(2 * SECOND);
}

#[test]
fn every_verdict_is_right_behind_a_backlog() {
    seeded::play_and_sum(1..=if support::runs_slow_tests() { 6 } else { 1 }, |seed| {
        world::play_on_hosts(seed, if seed % 3 == 0 { NODES } else { &[] }, async |world| {
            world.flush_rate = world.pick(&[0, 5]);
            let silence = world.silence();
            for from in 0..world.pick(&[1, 2, 3]) {
                let others = [(from + 1) % 3, (from + 2) % 3];
                let (links, seconds) = (world.pick(&[1, 2]), world.cluster.pick(12..45));
                congest(world, from, &others[..links], seconds).await;
            }
            for _ in 0..world.cluster.pick(10..25) {
                let client = world.cluster.pick(0..CLIENTS as u64) as usize;
                disturb_client(world, client).await;
                world.run_ms(0..4_000).await;
            }
            let server = world.any_server();
            match world.cluster.pick(0..4) {
                0 => world.kill(server).await,
                1 => {
                    world.drain(server);
                    world.drained().await;
                }
                _ => {}
            }
            relieve(world, silence).await;
        })
    });
}
