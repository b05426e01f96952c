//! Backward compatibility: released servers form one cluster with today's.
//!
//! Building the release takes minutes, so every test that runs it is ignored by default. `just test released` runs them, in this and other
//! modules: it selects them by `newest_release` in their names.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use roomcast::status::Report;
use roomcast::{ClusterSecret, Node};
use serde_json::{Value, json};
use support::prepare;
use support::release;
use tokio::time::{Instant, sleep};

use crate::presence;
use crate::processes::{self, DEADLINE, PACKAGE, Process, Server, get, own_ip, until};
use crate::socketio_clients::Clients;

/// The counterpart of `tests/released/server.rs` in the npm package, which runs with both versions.
const SERVER_JS: &str = "tests/versions-server.mjs";

/// With a shared library, the mixed-version tests would compare today's code with itself.
#[test]
#[ignore = "builds a release"]
fn the_library_of_the_newest_release_is_not_todays() {
    let Some(released) = release::build() else { return };
    assert_ne!(released.library, support::programs::library());
}

/// Servers of both versions, in Rust and in Node.js: each receives acknowledgements from all other servers and their clients, and
/// broadcasts from servers and emitters reach every client exactly once.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn servers_of_the_newest_release_and_today_are_one_cluster_in_both_languages() {
    let Some(released) = release::build() else { return };
    let Some(mut clients) = Clients::start() else { return };
    let Some(node) = prepare::npm_package() else { return };
    let free = [SocketAddr::new(own_ip(), 0); 3];
    let old = Server::of(&released.server, "old", free, []).await;
    let seeds = old.listen.to_string();
    // The case of the cluster name does not matter.
    let variables = [("ROOMCAST_SEEDS", seeds.clone()), ("ROOMCAST_CLUSTER", "RoomCast".to_owned())];
    let new = Server::of(processes::server(), "new", free, variables).await;
    let js = |id: &str, package: &Path| {
        let mut command = tokio::process::Command::new(&node);
        command.arg(package.join(SERVER_JS)).args([id, &processes::secret(), &seeds]);
        Process::spawn(id, command)
    };
    let (old_js, new_js) = (js("old-js", &released.package), js("new-js", PACKAGE.as_ref()));
    let mut servers = vec![("new", new.http), ("old", old.http)];
    for (id, server) in [("new-js", &new_js), ("old-js", &old_js)] {
        let ready = server.line("ready http=").await;
        servers.push((id, ready.split(' ').next().unwrap().parse().unwrap()));
    }
    servers.sort();

    // Each client has the name of its server.
    let names: Vec<&str> = servers.iter().map(|(id, _)| *id).collect();
    for &(client, server) in &servers {
        clients.connect(client, server, json!({})).await;
        clients.emit(client, "name", client).await;
        clients.emit(client, "join", "lobby").await;
    }
    for &client in &names {
        let end = Instant::now() + DEADLINE;
        while clients.emit_with_ack(client, "people", "lobby").await != json!(names) {
            assert!(Instant::now() < end, "not within {DEADLINE:?}: {client} sees all clients");
            sleep(Duration::from_millis(50)).await;
        }
    }
    for &client in &names {
        assert_eq!(
            clients.emit_with_ack(client, "ask", "lobby").await,
            json!(vec![true; names.len()]),
            "{client}"
        );
        let others = names.iter().filter(|other| **other != client);
        let heard: Vec<String> = others.map(|other| format!("{other} heard hello")).collect();
        assert_eq!(clients.emit_with_ack(client, "greet", "hello").await, json!(heard), "{client}");
        clients.emit(client, "message", json!({ "room": "lobby", "text": client })).await;
    }
    for (emitter, text) in [(processes::emitter(), "new emitter"), (&released.emitter, "old emitter")] {
        let mut command = Command::new(emitter);
        command.args([&seeds, "lobby", text]).env("ROOMCAST_SECRET", processes::secret());
        assert!(command.status().unwrap().success());
    }
    let expected = ["new", "new emitter", "new-js", "old", "old emitter", "old-js"];
    for client in names {
        until(format_args!("{client} gets all messages"), || {
            clients.got(client, "message").len() >= expected.len()
        })
        .await;
        let got = clients.got(client, "message");
        let mut got: Vec<&str> = got.iter().map(|message| message[0]["text"].as_str().unwrap()).collect();
        got.sort_unstable();
        assert_eq!(got, expected, "{client}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn presence_lists_clients_of_the_newest_release_until_they_leave() {
    let Some(released) = release::build() else { return };
    let Some(mut clients) = Clients::start() else { return };
    let free = SocketAddr::new(own_ip(), 0);
    let older = Server::of(&released.server, "older", [free; 3], []).await;
    let secret = ClusterSecret::parse(&processes::secret()).unwrap();
    let node = Node::builder().listen(free.to_string()).seeds([older.listen]).secret(secret);
    let node = node.start().await.unwrap();
    node.ready().await;
    for client in ["ann", "bob"] {
        clients.connect(client, older.http, json!({})).await;
        clients.emit(client, "name", client).await;
        clients.emit(client, "join", "lobby").await;
    }
    let mut list = node.namespace("/").unwrap().presence("lobby").by(presence::name).watch().await.unwrap();
    presence::becomes(&mut list, &[("ann", 1), ("bob", 1)]).await;
    clients.emit("ann", "leave", "lobby").await;
    presence::becomes(&mut list, &[("bob", 1)]).await;
}

/// Before a command, a server flushes its late-join buffer to its peers. A client that has joined since must not get those messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn clients_that_move_to_the_newest_release_get_nothing_twice() {
    let Some(released) = release::build() else { return };
    let Some(mut clients) = Clients::start() else { return };
    let free = [SocketAddr::new(own_ip(), 0); 3];
    let older = Server::of(&released.server, "older", free, []).await;
    let newer =
        Server::of(processes::server(), "newer", free, [("ROOMCAST_SEEDS", older.listen.to_string())]).await;
    clients.connect("ann", newer.http, json!({})).await;
    for room in 0..20 {
        let (room, moved) = (format!("room {room}"), format!("bob {room}"));
        let say = |text: &str| json!({ "room": room, "text": text });
        clients.emit("ann", "join", &room).await;
        clients.emit_with_ack("ann", "message", say("before")).await;
        // A client may get messages from a few milliseconds before its join, so the first message must be older than that.
        sleep(Duration::from_millis(50)).await;
        clients.connect(&moved, older.http, json!({})).await;
        // The other server learns of the join a few milliseconds later.
        clients.emit(&moved, "join", &room).await;
        clients.emit_with_ack("ann", "ask", &room).await;
        until(format_args!("{moved} is in the room"), || !clients.got(&moved, "answer").is_empty()).await;
        clients.emit_with_ack("ann", "message", say("after")).await;
        let texts =
            || clients.got(&moved, "message").iter().map(|got| got[0]["text"].clone()).collect::<Vec<_>>();
        until(format_args!("{moved} gets a message"), || texts().contains(&json!("after"))).await;
        assert_eq!(texts(), ["after"], "{moved}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn an_idle_server_is_not_suspected_by_the_newest_release() {
    let Some(released) = release::build() else { return };
    let free = SocketAddr::new(own_ip(), 0);
    let older = Server::of(&released.server, "older", [free; 3], []).await;
    let secret = ClusterSecret::parse(&processes::secret()).unwrap();
    let node = Node::builder().id("idle").listen(free.to_string()).seeds([older.listen]).secret(secret);
    let node = node.start().await.unwrap();
    let end = Instant::now() + DEADLINE;
    loop {
        let status: Value = serde_json::from_str(&get(older.admin, "/status").await.1).unwrap();
        let idle = status["members"].as_array().unwrap().iter().find(|member| member["id"] == "idle");
        if idle.is_some_and(|idle| idle["state"] == "live" && idle["since_ms_ago"].as_u64() > Some(6_000)) {
            assert_eq!(Report::collect(&node).links[0].version.as_deref(), Some(release::version()));
            return;
        }
        assert!(Instant::now() < end, "not within {DEADLINE:?}: it is live for 6 s: {idle:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Clients move from one version's servers to the other's, and recover their sessions.
#[cfg(unix)]
#[test]
#[ignore = "builds a release"]
fn node_js_servers_are_updated_from_the_newest_release_and_back() {
    let Some(released) = release::build() else { return };
    let from = released.package.join("tests/rolling-server.mjs");
    let variables = [("ROLLING_FROM", from.as_os_str()), ("ROLLING_BACK", "1".as_ref())];
    run_node_tests(&["tests/rolling.test.mjs"], &variables);
}

#[cfg(unix)]
#[test]
#[ignore = "builds a release"]
fn calls_have_true_results_in_an_update_from_the_newest_release() {
    let Some(released) = release::build() else { return };
    let file = "tests/compatibility/slow/rolling-calls.test.mjs";
    run_node_tests(&[file], &[("CALLS_FROM", released.package.as_os_str())]);
}

#[cfg(unix)]
#[test]
#[ignore = "builds a release"]
fn keys_do_no_harm_to_servers_of_the_newest_release_that_use_none() {
    let Some(released) = release::build() else { return };
    let file = "tests/keys/slow/keys-released.test.mjs";
    run_node_tests(&[file], &[("KEYS_BESIDE", released.package.as_os_str())]);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "builds a release"]
fn node_js_workers_without_settings_are_reloaded_from_the_newest_release_and_back() {
    let Some(released) = release::build() else { return };
    let arguments = ["--test-name-pattern=all workers are replaced", "tests/workers/workers.test.mjs"];
    run_node_tests(&arguments, &[("RELOAD_FROM", released.package.as_os_str())]);
}

#[cfg(unix)]
fn run_node_tests(arguments: &[&str], variables: &[(&str, &std::ffi::OsStr)]) {
    let Some(node) = prepare::npm_package() else { return };
    let mut test = Command::new(&node);
    test.current_dir(PACKAGE).args(["--test", "--test-reporter=tap"]).args(arguments);
    test.env_remove("ROOMCAST_SECRET").env_remove(processes::EXTRA_CERTIFICATES);
    // The release's servers have this secret built in.
    test.env("TEST_SECRET", "5f".repeat(32));
    let output = test.envs(variables.iter().copied()).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    // A pattern that matches no test would pass.
    assert!(output.status.success() && !printed.contains("# pass 0"), "{printed}");
}
