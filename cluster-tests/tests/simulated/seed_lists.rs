//! Seed lists in which most addresses are unused, as with port ranges. New servers and emitters find the running server before they serve.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use roomcast::Node;
use roomcast_testing::agent::id;
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::{Simulation, UnusedSeeds};
use roomcast_testing::{Cluster, Rule, Setup};

use crate::seeded;

/// The number of seeds that can have a server.
const SERVERS: usize = 7;
/// The two new servers. They share a machine in the middle of the list, so they find each other first.
const NEW: [usize; 2] = [2, 3];
const CLOSED: UnusedSeeds = UnusedSeeds { closed: 100, silent: 0 };
const SILENT: UnusedSeeds = UnusedSeeds { closed: 0, silent: 100 };
const MIXED: UnusedSeeds = UnusedSeeds { closed: 50, silent: 50 };
/// The simulated time within which a start with 100 unused addresses is complete.
const START_TIME: Duration = Duration::from_secs(2);

/// A simulation with one server. It has no seeds, so it never dials a new server.
fn with_running(seed: u64, running: usize, unused: UnusedSeeds) -> Simulation {
    let mut simulation = Simulation::new(seed, |_| {});
    simulation.place_beside(NEW[1], NEW[0]);
    simulation.start(running, 0);
    simulation.run(Duration::from_secs(1));
    simulation.set_unused_seeds(unused);
    simulation
}

fn start_new(simulation: &mut Simulation) {
    for server in NEW {
        simulation.start(server, SERVERS);
    }
}

/// Asserts that the first new server becomes ready, and is linked to the running server at that moment.
#[track_caller]
fn assert_joins(simulation: &mut Simulation, running: usize, within: Duration) {
    let linked = simulation.on(NEW[0], within, async |node: Node| {
        node.ready().await;
        let linked = node.members().into_iter().filter(|member| member.linked);
        linked.map(|member| member.id.to_string()).collect::<Vec<_>>()
    });
    let linked = linked.expect("the new server becomes ready");
    assert!(linked.contains(&id(running)), "it is ready with {linked:?}, and without s{running}");
}

#[test]
fn new_servers_find_the_running_one_at_any_place_in_the_list() {
    seeded::play([1], |seed| {
        for unused in [CLOSED, SILENT] {
            for running in [0, 1, 4, SERVERS - 1] {
                let mut simulation = with_running(seed, running, unused);
                start_new(&mut simulation);
                assert_joins(&mut simulation, running, START_TIME);
            }
        }
    });
}

/// The running server is the last one that the new servers dial.
#[test]
fn new_servers_try_a_list_that_is_longer_than_the_dial_limit() {
    seeded::play([1], |seed| {
        let mut simulation = with_running(seed, 1, UnusedSeeds { closed: 200, silent: 200 });
        start_new(&mut simulation);
        assert_joins(&mut simulation, 1, Duration::from_secs(10));
    });
}

#[test]
fn new_servers_wait_for_a_slow_lookup() {
    seeded::play([1], |seed| {
        for lookup_time in [1, 6].map(Duration::from_secs) {
            let mut simulation = with_running(seed, 0, UnusedSeeds::default());
            simulation.delay_lookups(0, lookup_time);
            start_new(&mut simulation);
            assert_joins(&mut simulation, 0, lookup_time + START_TIME);
        }
    });
}

#[test]
fn new_servers_wait_for_a_distant_server() {
    seeded::play([1], |seed| {
        let mut simulation = with_running(seed, 0, UnusedSeeds::default());
        let delay = Duration::from_millis(150);
        for server in NEW {
            simulation.rule(server, 0, &Rule { delay: delay..delay, ..Rule::default() });
            simulation.rule(0, server, &Rule { delay: delay..delay, ..Rule::default() });
        }
        start_new(&mut simulation);
        assert_joins(&mut simulation, 0, START_TIME);
    });
}

/// The machine of the new servers stalls while they dial. The longer stall outlasts the handshake timeout.
#[test]
fn a_stall_does_not_count_as_a_try() {
    seeded::play([1], |seed| {
        for stall in [2, 6].map(Duration::from_secs) {
            let mut simulation = with_running(seed, 0, MIXED);
            let set_rules = |simulation: &mut Simulation, rule: Rule| {
                for server in NEW {
                    simulation.rule(server, 0, &rule);
                }
            };
            set_rules(&mut simulation, Rule::cut());
            start_new(&mut simulation);
            simulation.run(Duration::from_millis(900));
            NEW.into_iter().for_each(|server| simulation.freeze(server));
            simulation.run(stall);
            set_rules(&mut simulation, Rule::default());
            NEW.into_iter().for_each(|server| simulation.thaw(server));
            assert_joins(&mut simulation, 0, Duration::from_secs(10));
        }
    });
}

/// Whether the message of a new emitter, which exits after its flush, reaches a client of the running server within [`START_TIME`].
fn emitter_reaches(simulation: &mut Simulation, running: usize) -> bool {
    let has_arrived = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&has_arrived);
    simulation.on(running, START_TIME, async move |node| {
        let sink = move |_| shared.store(true, Ordering::Relaxed);
        std::mem::forget(node.namespace("/").unwrap().connect(sink));
    });
    simulation.start_emitter(SERVERS, SERVERS, async |builder| {
        let emitter = builder.connect().await.unwrap();
        emitter.of("/").unwrap().all().emit("text").unwrap();
        emitter.close().await.unwrap();
    });
    simulation.run(START_TIME);
    has_arrived.load(Ordering::Relaxed)
}

#[test]
fn an_emitter_finds_the_running_server_at_any_place_in_the_list() {
    seeded::play([1], |seed| {
        for unused in [CLOSED, SILENT] {
            for running in [0, 4, SERVERS - 1] {
                let mut simulation = with_running(seed, running, unused);
                assert!(emitter_reaches(&mut simulation, running), "s{running}, {unused:?}");
            }
        }
    });
}

/// An emitter takes the first member list for complete. The new server is still alone when the emitter reaches it.
#[test]
fn a_new_server_accepts_emitters_only_after_it_has_tried_its_seeds() {
    seeded::play([1], |seed| {
        let mut simulation = with_running(seed, 0, UnusedSeeds::default());
        simulation.delay_lookups(0, Duration::from_secs(1));
        simulation.start(NEW[0], SERVERS);
        assert!(emitter_reaches(&mut simulation, 0));
    });
}

#[test]
fn a_rolling_update_with_unused_seeds_loses_nothing() {
    seeded::play(1..=2, |seed| {
        let setup = Setup { seed, lossless: true, ..Setup::default() };
        Cluster::simulate(setup, async |cluster: &mut Cluster| {
            cluster.simulation().set_unused_seeds(MIXED);
            for server in cluster.servers() {
                cluster.join(server, "lobby").await;
                cluster.traffic(server, "lobby", Duration::from_millis(200)).await;
            }
            for server in cluster.servers() {
                let pause = Duration::from_millis(cluster.pick(500..4_000));
                cluster.sleep(pause).await;
                cluster.shut_down(server).await;
                cluster.restart(server).await;
                cluster.converged_within(START_TIME).await;
            }
        });
    });
}
