//! `GET /cluster`, `roomcast status` and `roomcast watch`, with real processes and in the simulation.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use roomcast::status::ClusterReport;
use roomcast_testing::Rule;
use roomcast_testing::agent::id;
use roomcast_testing::backend::Backend;
use roomcast_testing::relay::Relay;
use roomcast_testing::simulation::Simulation;
use serde_json::json;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::cli::sh;
use crate::processes::{self, DEADLINE, Process, Server, get, until};
use crate::released::Release;
use crate::seeded;
use crate::socketio_clients::Clients;

const SECOND: Duration = Duration::from_secs(1);

/// Polls a server until its report is as expected. An overloaded machine can cause transient problems.
async fn report_of(server: &Server, is_expected: impl Fn(&ClusterReport) -> bool) -> ClusterReport {
    let end = Instant::now() + DEADLINE;
    loop {
        let (status, text) = get(server.admin, "/cluster").await;
        let report = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{status} {text}: {error}"));
        if is_expected(&report) {
            return report;
        }
        assert!(Instant::now() < end, "not the expected report within {DEADLINE:?}: {text}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Each problem as its kind and its servers.
fn problems(report: &ClusterReport) -> Vec<String> {
    assert_eq!(report.healthy, report.problems.is_empty());
    report.problems.iter().map(|problem| format!("{} {}", problem.kind, problem.servers.join(" "))).collect()
}

fn has(report: &ClusterReport, problem: &str) -> bool {
    problems(report).iter().any(|it| it == problem)
}

fn states(report: &ClusterReport) -> Vec<&str> {
    report.servers.iter().map(|server| server.state.as_str()).collect()
}

/// Runs a script until it succeeds, and returns its output.
async fn succeeds(script: &str) -> String {
    let end = Instant::now() + DEADLINE;
    loop {
        let (is_success, printed) = sh(script).await;
        if is_success {
            return printed;
        }
        assert!(Instant::now() < end, "{script}: {printed}");
    }
}

fn watch(server: &Server, room: &str) -> Process {
    let mut command = Command::new(processes::roomcast());
    command
        .args(["watch", room, "--seed", &server.listen.to_string()])
        .env("ROOMCAST_SECRET", processes::secret());
    Process::spawn("roomcast watch", command)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_reports_a_partial_partition_a_split_and_a_stall() {
    let Some(()) = processes::slow() else { return };
    let (relay, mut servers) = (Relay::new(3, 1), Vec::new());
    for (index, id) in ["a", "b", "c"].into_iter().enumerate() {
        let seeds = (0..index).map(|seed| relay.address(seed).to_string()).collect::<Vec<_>>().join(",");
        let variables = [("ROOMCAST_SEEDS", seeds), ("ROOMCAST_ADVERTISE", relay.address(index).to_string())];
        let free = [SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0); 3];
        servers.push(Server::of(processes::chat(), id, free, variables).await);
        relay.attach(index, servers[index].listen);
    }
    let set = |one, other, rule: Rule| {
        relay.rule(one, other, rule.clone());
        relay.rule(other, one, rule);
    };
    let is_well = |report: &ClusterReport| report.healthy && states(report) == ["ready"; 3];
    for server in &servers {
        report_of(server, |report| is_well(report) && report.servers.iter().all(|it| it.links.is_empty()))
            .await;
    }
    let (a, b, c) = (&servers[0], &servers[1], &servers[2]);
    let printed = succeeds(&format!("roomcast status --check {}", c.admin)).await;
    assert!(printed.contains("NO LINK TO") && printed.ends_with("the cluster is healthy\n"), "{printed}");

    set(0, 1, Rule::cut());
    for server in &servers {
        report_of(server, |report| has(report, "link_down a b") && states(report) == ["ready"; 3]).await;
    }
    report_of(a, |report| report.servers[1].relayed_by.as_deref() == Some("c")).await;
    let (is_success, printed) = sh(&format!("roomcast status --check {}", c.admin)).await;
    assert!(!is_success && printed.contains("the cluster is not healthy"), "{printed}");
    let (is_success, printed) = sh(&format!("roomcast status --json {}", c.admin)).await;
    assert!(is_success && !serde_json::from_str::<ClusterReport>(&printed).unwrap().healthy, "{printed}");

    set(0, 2, Rule::cut());
    for (server, problem) in [(a, "unreachable b c"), (b, "unreachable a"), (c, "unreachable a")] {
        report_of(server, |report| has(report, problem)).await;
    }
    (1..3).for_each(|other| set(0, other, Rule::default()));
    report_of(a, is_well).await;

    c.process.signal("STOP").await;
    for server in [a, b] {
        report_of(server, |report| has(report, "unreachable c")).await;
    }
    c.process.signal("CONT").await;
    report_of(c, is_well).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_reports_a_stalled_seed_on_its_own_machine() {
    let [stalled] = Server::cluster(&[]).await;
    stalled.process.signal("STOP").await;
    let seeds = [("ROOMCAST_SEEDS", stalled.listen.to_string())];
    let new = Server::of(processes::chat(), "new", [SocketAddr::new(stalled.listen.ip(), 0); 3], seeds).await;
    report_of(&new, |report| has(report, "seed new")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_messages_are_a_problem() {
    let Some(mut clients) = Clients::start() else { return };
    let [a] = Server::cluster(&[]).await;
    clients.connect("ann", a.http, json!({})).await;
    let emit = format!("roomcast emit --seed {} --msgpack said 1", a.listen);
    let end = Instant::now() + DEADLINE;
    while !has(&report_of(&a, |_| true).await, "drops a") {
        assert!(Instant::now() < end, "no drops within {DEADLINE:?}");
        succeeds(&emit).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_of_0_2_0_is_listed_as_too_old_and_is_no_problem() {
    let Some(released) = Release::V0_2_0.build() else { return };
    let [a, old] = Server::cluster_of([processes::chat(), &released.server], &[]).await;
    let report = report_of(&a, |report| report.healthy && states(report) == ["ready", "too_old"]).await;
    assert_eq!((report.servers[1].version.as_deref(), report.servers[1].metrics), (Some("0.2.0"), None));
    let (is_success, printed) = sh(&format!("roomcast status {}", old.admin)).await;
    assert!(is_success && printed.starts_with("b in cluster"), "{printed}");
    let (is_success, printed) = sh(&format!("roomcast status --check {}", old.admin)).await;
    assert!(!is_success && printed.contains("too old to answer for the cluster"), "{printed}");
    watch(&a, "lobby").logs(&["not watching b: its version is too old"]).await;
    old.process.signal("STOP").await;
    report_of(&a, |report| has(report, "unreachable b")).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_and_command_lines_of_0_3_0_and_today_survey_and_watch_each_other() {
    let Some(released) = Release::V0_3_0.build() else { return };
    let Some(mut clients) = Clients::start() else { return };
    let Some(node) = crate::nodejs::node().await else { return };
    let old_cli = released.package(&node).await.join("dist/cli.js");
    let old_roomcast = format!("'{}' '{}'", node.display(), old_cli.display());
    let [new, old] = Server::cluster_of([processes::server(), &released.server], &[]).await;
    for server in [&new, &old] {
        let report = report_of(server, |report| report.healthy && states(report) == ["ready"; 2]).await;
        assert_eq!(report.servers[1].version.as_deref(), Some("0.3.0"));
        assert!(report.servers.iter().all(|server| server.metrics.is_some()), "{report:?}");
    }
    succeeds(&format!("roomcast status --check {}", old.admin)).await;
    succeeds(&format!("{old_roomcast} status --check {}", new.admin)).await;

    let mut old_watch = Command::new(&node);
    old_watch.arg(&old_cli).args(["watch", "lobby", "--seed", &new.listen.to_string()]);
    old_watch.env("ROOMCAST_SECRET", processes::secret());
    let watches = [watch(&old, "lobby"), Process::spawn("roomcast watch of 0.3.0", old_watch)];
    for watch in &watches {
        watch.logs(&["roomcast: watching a"]).await;
        watch.logs(&["roomcast: watching b"]).await;
    }
    for (client, server) in [("ann", &new), ("bob", &old)] {
        clients.connect(client, server.http, json!({})).await;
        clients.emit(client, "message", json!({ "room": "lobby", "text": format!("{client} says") })).await;
    }
    let (is_success, printed) =
        sh(&format!("{old_roomcast} emit --seed {} --room lobby job 1", new.listen)).await;
    assert!(is_success, "{printed}");
    for watch in &watches {
        for event in ["ann says", "bob says", r#"["job",1]"#] {
            watch.logs(&[event]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_prints_each_event_of_a_room_once_and_is_no_client() {
    let Some(mut clients) = Clients::start() else { return };
    let [a, b] = Server::cluster(&[]).await;
    let watch = watch(&a, "lobby");
    for server in ["a", "b"] {
        watch.logs(&[&format!("roomcast: watching {server}")]).await;
    }
    let report = report_of(&a, |report| states(report) == ["ready"; 2]).await;
    assert!(report.servers.iter().all(|server| (server.clients, server.rooms) == (0, 0)), "{report:?}");

    let seed = format!("export ROOMCAST_SEEDS={}", a.listen);
    let (is_success, printed) =
        sh(&format!("{seed}\nroomcast emit --room hall no\nroomcast emit --room lobby job 1")).await;
    assert!(is_success, "{printed}");
    until("the event of the emitter is printed", || watch.lines_from(0).len() == 1).await;
    for (client, server) in [("ann", &a), ("bob", &b)] {
        clients.connect(client, server.http, json!({})).await;
        clients.emit(client, "join", "lobby").await;
        clients.gets(client, "answer", json!(["join", { "ok": true }])).await;
        clients
            .emit(client, "message", json!({ "room": "lobby", "text": format!("{client} says \u{9b}2J") }))
            .await;
    }
    let senders = |text: &str| -> Vec<String> {
        let lines = watch.lines_from(0).into_iter().filter(|line| line.contains(text));
        lines.map(|line| line.split(' ').nth(1).unwrap().to_owned()).collect()
    };
    until("both messages are printed", || senders(r"says \u009b2J").len() == 2).await;
    assert_eq!([senders("ann says"), senders("bob says")], [["a"], ["b"]]);
    assert_eq!((senders(r#"["job",1]"#).len(), senders(r#"["no""#).len()), (1, 0));
    b.process.signal("KILL").await;
    watch.logs(&["not watching b"]).await;
}

fn start(seed: u64, servers: usize, seeds: usize) -> Simulation {
    let mut simulation = Simulation::new(seed, |_| {});
    (0..servers).for_each(|server| simulation.start(server, seeds));
    simulation.run(12 * SECOND);
    simulation
}

fn collect_report(simulation: &mut Simulation, server: usize) -> Arc<ClusterReport> {
    simulation
        .on(server, 3 * SECOND, async |node| ClusterReport::collect(&node).await)
        .expect("it answers in time")
}

fn set_between(simulation: &mut Simulation, side: &[usize], other_side: &[usize], rule: &Rule) {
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
fn a_rollout_is_healthy_throughout_and_a_crash_is_a_problem_for_a_minute() {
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
        let report = collect_report(&mut simulation, 2);
        assert!(report.healthy && report.incidents.iter().any(|it| it.kind == "crashed"), "{report:?}");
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
        let servers = std::env::var("ROOMCAST_SERVERS").map_or(8, |count| count.parse().unwrap());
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
        assert!(bytes < 500 * servers, "{bytes} bytes");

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
