//! The report of `GET /cluster` during partitions, rollouts and crashes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use roomcast::status::ClusterReport;
use roomcast_testing::Rule;
use roomcast_testing::agent::id;
use roomcast_testing::backend::Backend;
use roomcast_testing::simulation::{Simulation, UnusedSeeds};
use tokio::time::sleep;

use crate::reports::{problems, states};
use crate::seeded;

const SECOND: Duration = Duration::from_secs(1);

fn start(seed: u64, servers: usize, seeds: usize) -> Simulation {
    let mut simulation = Simulation::new(seed, |_| {});
    (0..servers).for_each(|server| simulation.start(server, seeds));
    simulation.run(12 * SECOND);
    simulation
}

pub(crate) fn collect_report(simulation: &mut Simulation, server: usize) -> Arc<ClusterReport> {
    simulation
        .on(server, 3 * SECOND, async |node| ClusterReport::collect(&node).await)
        .expect("it answers in time")
}

pub(crate) fn set_between(simulation: &mut Simulation, side: &[usize], other_side: &[usize], rule: &Rule) {
    for (one, other) in side.iter().flat_map(|one| other_side.iter().map(move |other| (*one, *other))) {
        simulation.rule(one, other, rule);
        simulation.rule(other, one, rule);
    }
}

#[test]
fn a_split_stays_a_problem_after_the_other_side_is_forgotten() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 3, 1);
        set_between(&mut simulation, &[0, 1], &[2], &Rule::cut());
        let expected = [format!("unreachable {}", id(2)), format!("unreachable {} {}", id(0), id(1))];
        assert_eq!(problems(&collect_report(&mut simulation, 0)), [format!("no_answer {}", id(2))]);
        for time in [5 * SECOND, 100 * SECOND] {
            simulation.run(time);
            for (server, problem) in [0, 2].into_iter().zip(&expected) {
                assert_eq!(problems(&collect_report(&mut simulation, server))[0], *problem, "after {time:?}");
            }
        }
        assert_eq!(simulation.on(0, SECOND, async |node| node.members().len()), Some(2));
        set_between(&mut simulation, &[0, 1], &[2], &Rule::default());
        simulation.run(45 * SECOND);
        assert_eq!(states(&collect_report(&mut simulation, 2)), ["ready"; 3]);
        assert!(collect_report(&mut simulation, 2).healthy);
    });
}

#[test]
fn a_server_that_starts_during_a_split_reports_its_silent_seed() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 1, 1);
        set_between(&mut simulation, &[0], &[1], &Rule::cut());
        simulation.start(1, 1);
        simulation.run(SECOND);
        assert_eq!(problems(&collect_report(&mut simulation, 1)), [format!("not_ready {}", id(1))]);
        simulation.run(130 * SECOND);
        assert_eq!(problems(&collect_report(&mut simulation, 1)), [format!("seed {}", id(1))]);
    });
}

#[test]
fn a_rollout_is_healthy_throughout_and_a_crash_is_a_problem_until_a_server_replaces_it() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 3, 3);
        for new in 3..5 {
            simulation.start(new, 3);
            for step in 0..6 {
                if step == 3 {
                    simulation.leave(new - 3);
                }
                assert_eq!(
                    problems(&collect_report(&mut simulation, 2)),
                    [""; 0],
                    "server {new}, step {step}"
                );
                simulation.run(SECOND);
            }
        }
        simulation.kill(3);
        simulation.run(20 * SECOND);
        let report = collect_report(&mut simulation, 2);
        assert_eq!(states(&report), ["ready", "ended", "ready"]);
        assert_eq!(problems(&report), [format!("crashed {}", id(3))]);
        simulation.run(45 * SECOND);
        assert_eq!(problems(&collect_report(&mut simulation, 2)), [format!("missing {}", id(3))]);
        simulation.start(5, 3);
        simulation.run(5 * SECOND);
        let report = collect_report(&mut simulation, 2);
        assert!(report.healthy && report.incidents.iter().any(|it| it.kind == "crashed"), "{report:?}");
    });
}

#[test]
#[ignore = "slow"]
fn a_server_is_missing_for_ten_minutes_unless_it_was_shutting_down() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 4, 1);
        simulation.on(3, SECOND, async |node| node.leave());
        simulation.run(2 * SECOND);
        simulation.kill(3);
        simulation.kill(2);
        for time in [65 * SECOND, 525 * SECOND] {
            simulation.run(time);
            for server in [0, 1] {
                assert_eq!(
                    problems(&collect_report(&mut simulation, server)),
                    [format!("missing {}", id(2))]
                );
            }
        }
        simulation.run(15 * SECOND);
        assert!(collect_report(&mut simulation, 0).healthy);
    });
}

/// The unused ports of a range look silent, because Linux limits its ICMP errors.
#[test]
fn the_restart_of_a_seed_excuses_its_whole_range_for_five_minutes() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 2, 2);
        simulation.set_unused_seeds(UnusedSeeds { closed: 0, silent: 14 });
        simulation.start(2, 2);
        simulation.set_unused_seeds(UnusedSeeds::default());
        simulation.run(20 * SECOND);
        for server in [0, 1] {
            simulation.leave(server);
            for second in 0..11 {
                if second == 6 {
                    simulation.start(server, 2);
                }
                assert_eq!(problems(&collect_report(&mut simulation, 2)), [""; 0], "s{server}, {second} s");
                simulation.run(SECOND);
            }
        }
        simulation.leave(0);
        simulation.run(305 * SECOND);
        assert_eq!(problems(&collect_report(&mut simulation, 2)), [format!("seed {}", id(2))]);
    });
}

/// Several servers start and leave during one survey, as the workers of pods do on a busy machine.
#[test]
fn a_rollout_is_healthy_while_servers_start_and_leave_at_once() {
    const OLD: usize = 6;
    seeded::play(1..=2, |seed| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut pick = |longest_ms| Duration::from_millis(random.random_range(0..longest_ms));
        let mut simulation = start(seed, OLD, OLD);
        for one in 0..2 * OLD {
            for other in 0..one {
                let delay = pick(150);
                let rule = Rule { delay: delay..delay, ..Rule::default() };
                set_between(&mut simulation, &[one], &[other], &rule);
            }
        }
        simulation.run(3 * SECOND);
        let (reports, collected) = std::sync::mpsc::channel();
        let check_throughout = |simulation: &mut Simulation, server, after| {
            let reports = reports.clone();
            simulation.on(server, SECOND, async move |node| {
                tokio::spawn(async move {
                    node.ready().await;
                    sleep(after).await;
                    while reports.send(ClusterReport::collect(&node).await).is_ok() {
                        sleep(SECOND).await;
                    }
                });
            });
        };
        for server in 0..OLD {
            check_throughout(&mut simulation, server, pick(1_000));
        }
        simulation.run(2 * SECOND);
        for old in 0..OLD {
            simulation.start(OLD + old, OLD + old);
            check_throughout(&mut simulation, OLD + old, Duration::ZERO);
            simulation.run(pick(1_000));
            if old % 2 == 1 {
                simulation.leave_together(&[old - 1, old]);
            }
        }
        simulation.run(6 * SECOND);
        for report in collected.try_iter() {
            assert!(report.healthy, "{report:?}");
        }
        let report = collect_report(&mut simulation, OLD);
        assert_eq!(states(&report).iter().filter(|state| **state == "ready").count(), OLD);
    });
}

/// A dial finds the port closed during the restart, and ends only after the new process has linked and stalled.
#[test]
fn a_server_that_stalls_just_after_its_restart_stays_unreachable() {
    seeded::play([1], |seed| {
        for down_ms in [2_500, 4_000, 5_500] {
            let mut simulation = start(seed, 2, 2);
            simulation.leave(1);
            simulation.run(Duration::from_millis(down_ms));
            simulation.start(1, 2);
            simulation.run(SECOND / 5);
            simulation.freeze(1);
            simulation.run(20 * SECOND);
            let report = collect_report(&mut simulation, 0);
            assert_eq!(problems(&report)[0], format!("unreachable {}", id(1)), "down for {down_ms} ms");
        }
    });
}

#[test]
fn a_second_caller_gets_no_report_from_before_a_crash() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 3, 3);
        assert!(collect_report(&mut simulation, 0).healthy);
        simulation.kill(2);
        simulation.run(SECOND);
        let verdicts = simulation.on(0, 3 * SECOND, async |node| {
            let (first, second) = tokio::join!(ClusterReport::collect(&node), ClusterReport::collect(&node));
            [first.healthy, second.healthy]
        });
        assert_eq!(verdicts, Some([false; 2]));
    });
}

#[test]
fn a_slow_link_is_a_backlog_and_rates_are_reported() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 2, 2);
        simulation
            .on(1, SECOND, async |node| std::mem::forget(node.namespace("/slow").unwrap().connect(|_| {})));
        simulation.run(SECOND);
        simulation.limit(0, 1, 50_000);
        simulation.on(0, 8 * SECOND, async |node| {
            let namespace = node.namespace("/slow").unwrap();
            loop {
                namespace.all().emit(vec![7; 50_000]).unwrap();
                sleep(SECOND / 10).await;
            }
        });
        let report = collect_report(&mut simulation, 1);
        assert_eq!(problems(&report), [format!("backlog {} {}", id(1), id(0))]);
        let metrics = report.servers[0].metrics.unwrap();
        assert!(
            (9.0..11.0).contains(&metrics.emits_per_second) && metrics.backlog_frames > 50,
            "{metrics:?}"
        );
    });
}

/// `ROOMCAST_SERVERS=100` plays it with a large cluster, which needs `--release`.
#[test]
fn a_report_has_a_linear_size_and_serves_all_callers() {
    seeded::play([1], |seed| {
        let servers = support::variable("ROOMCAST_SERVERS").map_or(8, |count| count.parse().unwrap());
        let mut simulation = start(seed, servers, 3);
        let reports = simulation.on(0, 3 * SECOND, async |node| {
            let collect_report = |node: roomcast::Node| async move { ClusterReport::collect(&node).await };
            tokio::task::JoinSet::from_iter(std::iter::repeat_n(node, 100).map(collect_report))
                .join_all()
                .await
        });
        let reports = reports.unwrap();
        assert!(reports.iter().all(|report| Arc::ptr_eq(report, &reports[0])), "one survey serves all");
        assert_eq!((states(&reports[0]), reports[0].healthy), (vec!["ready"; servers], true));
        let bytes = serde_json::to_vec(&*reports[0]).unwrap().len();
        println!("{bytes} bytes for {servers} servers");
        // The assessment does not grow with the cluster.
        let assessment =
            serde_json::to_vec(&reports[0].assessment).unwrap().len() + r#","assessment":"#.len();
        assert!(assessment < 300, "{assessment} bytes");
        assert!(bytes - assessment < 500 * servers, "{bytes} bytes, {assessment} of them in the assessment");

        // Only server 1 can relay.
        let far: Vec<usize> = (2..servers).collect();
        set_between(&mut simulation, &[0], &far, &Rule::cut());
        simulation.run(8 * SECOND);
        let expected: BTreeSet<String> = far.iter().chain(&[0]).map(|server| id(*server)).collect();
        for server in [0, 1, 2] {
            let report = collect_report(&mut simulation, server);
            assert_eq!(states(&report), vec!["ready"; servers]);
            let [problem] = &report.problems[..] else { panic!("{:?}", report.problems) };
            assert_eq!(
                (&problem.servers[0], BTreeSet::from_iter(problem.servers.clone())),
                (&id(0), expected.clone())
            );
        }
    });
}

#[test]
fn a_leaving_server_has_a_report_although_a_peer_is_slow() {
    seeded::play([1], |seed| {
        let mut simulation = start(seed, 3, 1);
        collect_report(&mut simulation, 0);
        let delay = Duration::from_millis(350)..Duration::from_millis(351);
        set_between(&mut simulation, &[0, 1], &[2], &Rule { delay, ..Rule::default() });
        simulation.run(10 * SECOND);
        let report = simulation.on(0, 15 * SECOND, async |node| {
            node.drain().await;
            ClusterReport::collect(&node).await
        });
        assert_eq!(problems(&report.unwrap()), [""; 0]);
    });
}
