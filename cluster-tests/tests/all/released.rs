//! The released versions: their servers and today's are one cluster, and their programs compile with today's library.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use roomcast::status::Report;
use roomcast::{ClusterSecret, Node};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use crate::clients::Clients;
use crate::commands::ROOT;
use crate::nodejs;
use crate::pages::{compile_code, folder, rustc};
use crate::presence;
use crate::program::{self, DEADLINE, PACKAGE, Process, Server, cargo_build, get, own_ip, until};

/// The commits of version 0.1.0 and 0.1.1.
const COMMITS: [&str; 2] = ["82a755f", "7396061"];

/// Copies the commit `$0` into the folder `$1`, so that its dependencies are those that are built already: with the profile of today, with
/// the features of today through one more member, and with the lock file of today, unless a package has changed that makes the bytes between
/// servers. Its programs get names of their own, because all versions are built into the same folder.
const COPY: &str = r#"
set -e
git cat-file -e "$0"
mkdir -p "$1/today/src"
git archive "$0" | tar -x -C "$1"
grep -q '^\[profile.dev.package\]' "$1/Cargo.toml" || sed -n '/^\[profile.dev.package\]/,/^$/p' Cargo.toml >> "$1/Cargo.toml"
bytes() { grep -A1 -E '^name = "(bincode|chitchat|quinn|quinn-proto|rmp-serde|rustls|serde_json|socketioxide|zstd)"' "$1"; }
if [ "$(bytes Cargo.lock)" = "$(bytes "$1/Cargo.lock")" ]; then
    cp Cargo.lock "$1"
    printf '[package]\nname = "today"\nedition = "2024"\n' > "$1/today/Cargo.toml"
    sed -n '/^\[dependencies\]/,/^\[dev-dependencies\]/{/opentelemetry/d; s/, optional = true//; p;}' Cargo.toml >> "$1/today/Cargo.toml"
    touch "$1/today/src/lib.rs"
    sed -i.old 's/^members = \[/&"today", /' "$1/Cargo.toml"
fi
cp "$1/examples/emitter.rs" "$1/examples/emitter_$0.rs"
printf '\n[[example]]\nname = "nodejs_%s"\npath = "addon.rs"\ncrate-type = ["cdylib"]\n' "$0" >> "$1/src/nodejs/Cargo.toml"
"#;

/// A server that is built with both versions, and its counterpart in the npm package.
const SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/server.rs");
const SERVER_JS: &str = "tests/versions-server.mjs";

/// The programs of a released version.
pub(crate) struct Released {
    /// The one of `tests/released/server.rs`.
    pub(crate) server: PathBuf,
    emitter: PathBuf,
    addon: PathBuf,
    source: PathBuf,
    /// The folder of the npm package, when it is built.
    package: OnceCell<PathBuf>,
}

/// The source of a commit; none, and a word about it, where the repository has no history.
fn source(commit: &str) -> Option<PathBuf> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = program::profile().join(format!("release-{commit}"));
    if !folder.exists() {
        let new = folder.with_extension(std::process::id().to_string());
        let mut sh = Command::new("sh");
        sh.current_dir(ROOT).args(["-c", COPY, commit]).arg(&new);
        let found = sh.status().unwrap().success().then_some(());
        program::require("the history of the repository", "run `git fetch --unshallow`", found)?;
        fs::rename(new, &folder).unwrap();
    }
    // Another test may have done so.
    #[cfg(unix)]
    let _ = std::os::unix::fs::symlink(
        fs::canonicalize(SERVER).unwrap(),
        folder.join(format!("examples/server_{commit}.rs")),
    );
    Some(folder)
}

/// Builds the programs of 0.1.0 and 0.1.1.
pub(crate) fn build() -> Option<&'static [Released; 2]> {
    static BUILT: OnceLock<Option<[Released; 2]>> = OnceLock::new();
    let build = |commit: &str| {
        let source = source(commit)?;
        let examples = ["server", "emitter", "nodejs"].map(|name| format!("{name}_{commit}"));
        let what: Vec<&str> = examples.iter().flat_map(|name| ["--example", name]).collect();
        let built = cargo_build(source.to_str().unwrap(), commit, &what);
        let [server, emitter, addon] = examples.map(|example| {
            built.iter().find(|(_, name, _)| *name == example).expect("cargo names the program").2.clone()
        });
        Some(Released { server, emitter, addon, source, package: OnceCell::new() })
    };
    BUILT.get_or_init(|| Some([build(COMMITS[0])?, build(COMMITS[1])?])).as_ref()
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_all_versions_and_both_languages_are_one_cluster() {
    for released in build().into_iter().flatten() {
        are_one_cluster(released).await;
    }
}

/// Servers of both versions, in Rust and in Node.js: each gets answers from the clients and the servers of all others, and messages
/// and those of emitters reach every client once.
#[cfg(unix)]
async fn are_one_cluster(released: &Released) {
    let Some(mut clients) = Clients::start() else { return };
    let Some(node) = nodejs::node().await else { return };
    let free = [SocketAddr::new(own_ip(), 0); 3];
    let old = Server::of(&released.server, "old", free, []).await;
    let seeds = old.listen.to_string();
    // Only new servers take upper case for the name of the cluster.
    let variables = [("ROOMCAST_SEEDS", seeds.clone()), ("ROOMCAST_CLUSTER", "RoomCast".to_owned())];
    let new = Server::of(program::server(), "new", free, variables).await;
    let js = |id: &str, package: &Path| {
        let mut command = tokio::process::Command::new(&node);
        command.arg(package.join(SERVER_JS)).args([id, &program::secret(), &seeds]);
        Process::spawn(id, command)
    };
    let (old_js, new_js) = (js("old-js", package(released, &node).await), js("new-js", PACKAGE.as_ref()));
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
        while clients.ask(client, "people", "lobby").await != json!(names) {
            assert!(Instant::now() < end, "not within {DEADLINE:?}: {client} sees all clients");
            sleep(Duration::from_millis(50)).await;
        }
    }
    for &client in &names {
        assert_eq!(clients.ask(client, "ask", "lobby").await, json!(vec![true; names.len()]), "{client}");
        let others = names.iter().filter(|other| **other != client);
        let heard: Vec<String> = others.map(|other| format!("{other} heard hello")).collect();
        assert_eq!(clients.ask(client, "greet", "hello").await, json!(heard), "{client}");
        clients.emit(client, "message", json!({ "room": "lobby", "text": client })).await;
    }
    for (emitter, text) in [(program::emitter(), "new emitter"), (&released.emitter, "old emitter")] {
        let mut command = Command::new(emitter);
        command.args([&seeds, "lobby", text]).env("ROOMCAST_SECRET", program::secret());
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
async fn clients_on_a_server_of_0_1_1_are_in_the_list_until_they_leave() {
    let (Some([_, released]), Some(mut clients)) = (build(), Clients::start()) else { return };
    let free = SocketAddr::new(own_ip(), 0);
    let older = Server::of(&released.server, "older", [free; 3], []).await;
    let secret = ClusterSecret::parse(&program::secret()).unwrap();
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

/// Before a command, a server of today sends on what it has kept for clients that are just joining. Version 0.1.0 would give it to all
/// clients in the room, also to those that come from another server and have it already.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_move_to_a_server_of_0_1_0_get_nothing_twice() {
    let (Some([released, _]), Some(mut clients)) = (build(), Clients::start()) else { return };
    let free = [SocketAddr::new(own_ip(), 0); 3];
    let older = Server::of(&released.server, "older", free, []).await;
    let newer =
        Server::of(program::server(), "newer", free, [("ROOMCAST_SEEDS", older.listen.to_string())]).await;
    clients.connect("ann", newer.http, json!({})).await;
    for room in 0..20 {
        let (room, moved) = (format!("room {room}"), format!("bob {room}"));
        let say = |text: &str| json!({ "room": room, "text": text });
        clients.emit("ann", "join", &room).await;
        clients.ask("ann", "message", say("before")).await;
        clients.connect(&moved, older.http, json!({})).await;
        // The other server hears of the join some milliseconds later.
        clients.emit(&moved, "join", &room).await;
        clients.ask("ann", "ask", &room).await;
        until(format_args!("{moved} is in the room"), || !clients.got(&moved, "answer").is_empty()).await;
        clients.ask("ann", "message", say("after")).await;
        let texts =
            || clients.got(&moved, "message").iter().map(|got| got[0]["text"].clone()).collect::<Vec<_>>();
        until(format_args!("{moved} gets a message"), || texts().contains(&json!("after"))).await;
        assert_eq!(texts(), ["after"], "{moved}");
    }
}

/// Version 0.1.0 suspects a server that is silent for 1.8 s. An idle server of today has a heartbeat every 2 s, but answers others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_server_is_no_suspect_on_one_of_0_1_0() {
    let Some([released, _]) = build() else { return };
    let free = SocketAddr::new(own_ip(), 0);
    let older = Server::of(&released.server, "older", [free; 3], []).await;
    let secret = ClusterSecret::parse(&program::secret()).unwrap();
    let node = Node::builder().id("idle").listen(free.to_string()).seeds([older.listen]).secret(secret);
    let node = node.start().await.unwrap();
    let end = Instant::now() + DEADLINE;
    loop {
        let status: Value = serde_json::from_str(&get(older.admin, "/status").await.1).unwrap();
        let idle = status["members"].as_array().unwrap().iter().find(|member| member["id"] == "idle");
        if idle.is_some_and(|idle| idle["state"] == "live" && idle["since_ms_ago"].as_u64() > Some(6_000)) {
            assert_eq!(Report::collect(&node).links[0].version.as_deref(), Some("0.1.0"));
            return;
        }
        assert!(Instant::now() < end, "not within {DEADLINE:?}: it is live for 6 s: {idle:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Clients go from the servers of one version to those of the other, and recover their sessions. To 0.1.1, they also go back.
#[cfg(unix)]
#[tokio::test]
async fn node_js_servers_are_updated() {
    let (Some(releases), Some(node)) = (build(), nodejs::node().await) else { return };
    for (released, goes_back) in releases.iter().zip(["", "1"]) {
        let from = package(released, &node).await.join("tests/rolling-server.mjs");
        let mut test = tokio::process::Command::new(&node);
        test.args(["--test", "tests/rolling.test.mjs"]);
        nodejs::run(test.env("ROLLING_FROM", from).env("ROLLING_BACK", goes_back)).await;
    }
}

/// The npm package of a released version, built once.
#[cfg(unix)]
async fn package<'r>(released: &'r Released, node: &Path) -> &'r Path {
    let build = async || {
        let package = released.source.join("src/nodejs");
        if !package.join("dist").exists() {
            let modules = fs::canonicalize(PACKAGE).unwrap().join("node_modules");
            // It is there if an earlier run was interrupted.
            let _ = fs::remove_file(package.join("node_modules"));
            std::os::unix::fs::symlink(modules, package.join("node_modules")).unwrap();
            fs::copy(&released.addon, package.join("roomcast.node")).unwrap();
            let mut compiler = tokio::process::Command::new(node);
            nodejs::run(compiler.args(nodejs::COMPILER).args(["--skipLibCheck", "-p"]).arg(&package)).await;
        }
        fs::copy(Path::new(PACKAGE).join(SERVER_JS), package.join(SERVER_JS)).unwrap();
        package
    };
    released.package.get_or_init(build).await
}

/// They are compiled as they were: what they use is promised.
#[test]
fn their_programs_compile_with_todays_library() {
    let folder = folder("released");
    for source in COMMITS.into_iter().filter_map(source) {
        let examples = source.join("examples");
        for example in ["hello.rs", "native.rs", "emitter.rs", "chat/main.rs"] {
            let to = folder.join("program.rmeta");
            rustc(&examples.join(example), &to, &["--crate-type=bin", "--emit=metadata"]);
        }
        let pages = fs::read_dir(source.join("docs")).unwrap().map(|entry| entry.unwrap().path());
        let pages = pages
            .chain([source.join("README.md")])
            .filter(|file| file.extension().is_some_and(|it| it == "md"));
        compile_code(pages.map(|page| page.to_str().unwrap().to_owned()), &folder);
    }
    for program in ["api.rs", "kit.rs"] {
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(program);
        rustc(&program, &folder.join("program.rmeta"), &["--crate-type=lib", "--emit=metadata"]);
    }
    fs::remove_dir_all(folder).unwrap();
}
