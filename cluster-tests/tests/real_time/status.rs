//! `GET /cluster`, `roomcast status` and `roomcast watch`, with real processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use roomcast::status::ClusterReport;
use roomcast_testing::Rule;
use roomcast_testing::relay::Relay;
use serde_json::json;
use support::release;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::cli::sh;
use crate::processes::{self, DEADLINE, Process, Server, get, until};
use crate::reports::{problems, states};
use crate::socketio_clients::Clients;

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

fn has(report: &ClusterReport, problem: &str) -> bool {
    problems(report).iter().any(|it| it == problem)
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
#[ignore = "slow"]
async fn every_server_reports_a_partial_partition_a_split_and_a_stall() {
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

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn servers_and_command_lines_of_the_newest_release_and_today_survey_and_watch_each_other() {
    let Some(released) = release::build() else { return };
    let Some(mut clients) = Clients::start() else { return };
    let Some(node) = support::prepare::npm_package() else { return };
    let old_cli = released.package.join("dist/cli.js");
    let old_roomcast = format!("'{}' '{}'", node.display(), old_cli.display());
    let [new, old] = Server::cluster_of([processes::server(), &released.server], &[]).await;
    for server in [&new, &old] {
        let report = report_of(server, |report| report.healthy && states(report) == ["ready"; 2]).await;
        assert_eq!(report.servers[1].version.as_deref(), Some(release::version()));
        assert!(report.servers.iter().all(|server| server.metrics.is_some()), "{report:?}");
    }
    succeeds(&format!("roomcast status --check {}", old.admin)).await;
    succeeds(&format!("{old_roomcast} status --check {}", new.admin)).await;

    let mut old_watch = Command::new(&node);
    old_watch.arg(&old_cli).args(["watch", "lobby", "--seed", &new.listen.to_string()]);
    old_watch.env("ROOMCAST_SECRET", processes::secret());
    let watches = [watch(&old, "lobby"), Process::spawn("the released roomcast watch", old_watch)];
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
