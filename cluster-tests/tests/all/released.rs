//! Backward compatibility: released servers form one cluster with today's, and programs for a release compile with today's library.
//!
//! Building a release takes minutes, so every test that runs one needs `ROOMCAST_SLOW=1`, as in CI.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use std::{env, fs};

use roomcast::status::Report;
use roomcast::{ClusterSecret, Node};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use crate::cli::ROOT;
use crate::docs::{compile_code, folder, rustc};
use crate::nodejs;
use crate::presence;
use crate::processes::{self, DEADLINE, PACKAGE, Process, Server, cargo_build, get, own_ip, until};
use crate::socketio_clients::Clients;

/// Copies the commit `$0` into the folder `$1`, set up to reuse the dependencies that are already built: it gets today's profile, today's
/// features through an extra workspace member, and today's lock file, unless a package that affects the wire format has changed. Its
/// programs get unique names, because all versions are built into the same folder.
///
/// Its library gets an empty feature. Cargo names build artifacts by version and features, not by the location of the workspace, so it would
/// otherwise reuse today's library for a release with the same version number.
const COPY: &str = r#"
set -e
mkdir -p "$1/today/src"
git archive "$0" | tar -x -C "$1"
sections() { awk -v dev="$1" '/^\[/ { is_dev = /^\[profile\.dev/ } is_dev == dev'; }
{ git show "$0:Cargo.toml" | sections 0; sections 1 < Cargo.toml; } > "$1/Cargo.toml"
sed -i.old 's/^default = \[/released = []\
&"released", /' "$1/Cargo.toml"
bytes() { grep -A1 -E '^name = "(bincode|chitchat|quinn|quinn-proto|rmp-serde|rustls|serde_json|socketioxide|zstd)"' "$1"; }
if [ "$(bytes Cargo.lock)" = "$(bytes "$1/Cargo.lock")" ]; then
    cp Cargo.lock "$1"
    printf '[package]\nname = "today"\nedition = "2024"\n' > "$1/today/Cargo.toml"
    sed -n '/^\[dependencies\]/,/^\[dev-dependencies\]/{/opentelemetry/d; s/, optional = true//; p;}' Cargo.toml >> "$1/today/Cargo.toml"
    touch "$1/today/src/lib.rs"
    sed -i.old 's/^members = \[/&"today", /' "$1/Cargo.toml"
fi
cp "$1/examples/emitter.rs" "$1/examples/emitter_$0.rs"
returns="$1/cluster-tests/tests/returns/server.rs"
if [ -f "$returns" ]; then cp "$returns" "$1/examples/returns_$0.rs"; fi
printf '\n[[example]]\nname = "nodejs_%s"\npath = "addon.rs"\ncrate-type = ["cdylib"]\n' "$0" >> "$1/src/nodejs/Cargo.toml"
printf '\n[[example]]\nname = "chat_%s"\npath = "examples/chat/main.rs"\n' "$0" >> "$1/Cargo.toml"
"#;

/// A server that is built with both versions, and its counterpart in the npm package.
const SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/server.rs");
const SERVER_JS: &str = "tests/versions-server.mjs";

/// A released version.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(crate) enum Release {
    V0_1_0,
    V0_1_1,
    V0_2_0,
    V0_3_0,
}

/// The programs of a released version.
pub(crate) struct Released {
    /// The build of `tests/released/server.rs`.
    pub(crate) server: PathBuf,
    /// The release's own replay server, `tests/returns/server.rs`. Releases before 0.2.0 have none.
    pub(crate) returns: Option<PathBuf>,
    /// The release's example `chat`, which forwards requests. It is built for 0.3.0 and newer.
    pub(crate) chat: Option<PathBuf>,
    emitter: PathBuf,
    addon: PathBuf,
    library: PathBuf,
    source: PathBuf,
    /// The folder of the npm package, when it is built.
    package: OnceCell<PathBuf>,
}

impl Release {
    const ALL: [Self; 4] = [Self::V0_1_0, Self::V0_1_1, Self::V0_2_0, Self::V0_3_0];
    const NEWEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// Builds this release's programs once; `None` if the test must be skipped.
    pub(crate) fn build(self) -> Option<&'static Released> {
        processes::slow()?;
        Some(self.build_from(self.source()?))
    }

    /// Builds every release that this run tests, without marking the calling test as skipped.
    pub(crate) fn build_enabled() {
        if !processes::runs_slow_tests() {
            return;
        }
        for release in Self::ALL {
            if let Some(source) = release.copy() {
                release.build_from(source);
            }
        }
    }

    fn commit(self) -> &'static str {
        match self {
            Self::V0_1_0 => "82a755f",
            Self::V0_1_1 => "7396061",
            Self::V0_2_0 => "a758daa",
            Self::V0_3_0 => "d7dbae1",
        }
    }

    /// The folder with this release's source; `None` if the test must be skipped.
    fn source(self) -> Option<PathBuf> {
        processes::require("the history of the repository", "run `git fetch --unshallow`", self.copy())
    }

    /// Extracts the source from the repository once; `None` if the repository lacks the commit.
    fn copy(self) -> Option<PathBuf> {
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _guard = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let commit = self.commit();
        let folder = processes::profile().join(format!("release-{commit}"));
        if !folder.exists() {
            let found = Command::new("git").current_dir(ROOT).args(["cat-file", "-e", commit]).output();
            if !found.is_ok_and(|output| output.status.success()) {
                return None;
            }
            let new = folder.with_extension(std::process::id().to_string());
            let mut sh = Command::new("sh");
            sh.current_dir(ROOT).args(["-c", COPY, commit]).arg(&new);
            assert!(sh.status().unwrap().success(), "copying {commit} failed");
            fs::rename(new, &folder).unwrap();
        }
        // Another test may already have created the link.
        #[cfg(unix)]
        let _ = std::os::unix::fs::symlink(
            fs::canonicalize(SERVER).unwrap(),
            folder.join(format!("examples/server_{commit}.rs")),
        );
        Some(folder)
    }

    fn build_from(self, source: PathBuf) -> &'static Released {
        static BUILT: [OnceLock<Released>; Release::ALL.len()] = [const { OnceLock::new() }; _];
        BUILT[self as usize].get_or_init(|| {
            let commit = self.commit();
            let has_replay = self >= Self::V0_2_0;
            let has_chat = self >= Self::V0_3_0;
            let names = ["server", "emitter", "nodejs"]
                .into_iter()
                .chain(has_replay.then_some("returns"))
                .chain(has_chat.then_some("chat"));
            let examples: Vec<String> = names.map(|name| format!("--example={name}_{commit}")).collect();
            let options: Vec<&str> = examples.iter().map(String::as_str).collect();
            let built = cargo_build(source.to_str().unwrap(), commit, &options);
            let artifact = |target: &str| {
                built.iter().find(|(_, name, _)| name == target).expect("cargo names the artifact").2.clone()
            };
            let example = |name: &str| artifact(&format!("{name}_{commit}"));
            Released {
                server: example("server"),
                returns: has_replay.then(|| example("returns")),
                chat: has_chat.then(|| example("chat")),
                emitter: example("emitter"),
                addon: example("nodejs"),
                library: artifact("roomcast"),
                source,
                package: OnceCell::new(),
            }
        })
    }
}

impl Released {
    /// The folder of the release's npm package, built once. Its `tests` has the release's servers, such as `returns-server.mjs`.
    #[cfg(unix)]
    pub(crate) async fn package(&self, node: &Path) -> &Path {
        let build = async || {
            let package = self.source.join("src/nodejs");
            if !package.join("dist").exists() {
                let modules = fs::canonicalize(PACKAGE).unwrap().join("node_modules");
                // It is there if an earlier run was interrupted.
                let _ = fs::remove_file(package.join("node_modules"));
                std::os::unix::fs::symlink(modules, package.join("node_modules")).unwrap();
                fs::copy(&self.addon, package.join("roomcast.node")).unwrap();
                let mut compiler = tokio::process::Command::new(node);
                compiler.args(nodejs::COMPILER).args(["--noCheck", "--declaration", "false", "-p"]);
                nodejs::run(compiler.arg(&package)).await;
            }
            fs::copy(Path::new(PACKAGE).join(SERVER_JS), package.join(SERVER_JS)).unwrap();
            package
        };
        self.package.get_or_init(build).await
    }
}

/// With a shared library, the mixed-version tests would compare today's code with itself.
#[test]
fn the_newest_release_does_not_share_todays_library() {
    let Some(released) = Release::NEWEST.build() else { return };
    let (_, today) = processes::libraries().iter().find(|(name, _)| name == "roomcast").unwrap();
    assert_ne!(&released.library, today);
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_0_1_0_and_today_are_one_cluster_in_both_languages() {
    are_one_cluster(Release::V0_1_0).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_0_1_1_and_today_are_one_cluster_in_both_languages() {
    are_one_cluster(Release::V0_1_1).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_0_2_0_and_today_are_one_cluster_in_both_languages() {
    are_one_cluster(Release::V0_2_0).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_0_3_0_and_today_are_one_cluster_in_both_languages() {
    are_one_cluster(Release::V0_3_0).await;
}

/// Servers of both versions, in Rust and in Node.js: each receives acknowledgements from all other servers and their clients, and
/// broadcasts from servers and emitters reach every client exactly once.
#[cfg(unix)]
async fn are_one_cluster(release: Release) {
    let Some(released) = release.build() else { return };
    let Some(mut clients) = Clients::start() else { return };
    let Some(node) = nodejs::node().await else { return };
    let free = [SocketAddr::new(own_ip(), 0); 3];
    let old = Server::of(&released.server, "old", free, []).await;
    let seeds = old.listen.to_string();
    // Only new servers accept upper case in the cluster name.
    let variables = [("ROOMCAST_SEEDS", seeds.clone()), ("ROOMCAST_CLUSTER", "RoomCast".to_owned())];
    let new = Server::of(processes::server(), "new", free, variables).await;
    let js = |id: &str, package: &Path| {
        let mut command = tokio::process::Command::new(&node);
        command.arg(package.join(SERVER_JS)).args([id, &processes::secret(), &seeds]);
        Process::spawn(id, command)
    };
    let (old_js, new_js) = (js("old-js", released.package(&node).await), js("new-js", PACKAGE.as_ref()));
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
async fn presence_lists_clients_of_a_0_1_1_server_until_they_leave() {
    are_in_the_list_until_they_leave(Release::V0_1_1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presence_lists_clients_of_a_0_2_0_server_until_they_leave() {
    are_in_the_list_until_they_leave(Release::V0_2_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presence_lists_clients_of_a_0_3_0_server_until_they_leave() {
    are_in_the_list_until_they_leave(Release::V0_3_0).await;
}

async fn are_in_the_list_until_they_leave(release: Release) {
    let Some(released) = release.build() else { return };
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

/// Before a command, today's server flushes its late-join buffer to its peers. Version 0.1.0 would deliver those messages to all clients in
/// the room, including clients that have moved from another server and already have them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_move_to_a_server_of_0_1_0_get_nothing_twice() {
    moved_clients_get_nothing_twice(Release::V0_1_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_move_to_a_server_of_0_3_0_get_nothing_twice() {
    moved_clients_get_nothing_twice(Release::V0_3_0).await;
}

async fn moved_clients_get_nothing_twice(release: Release) {
    let Some(released) = release.build() else { return };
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

/// Version 0.1.0 suspects a server that is silent for 1.8 s. Today's idle server sends a heartbeat only every 2 s, but responds to its
/// peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_server_is_not_suspected_by_0_1_0() {
    an_idle_server_is_not_suspected(Release::V0_1_0, "0.1.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_server_is_not_suspected_by_0_2_0() {
    an_idle_server_is_not_suspected(Release::V0_2_0, "0.2.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_server_is_not_suspected_by_0_3_0() {
    an_idle_server_is_not_suspected(Release::V0_3_0, "0.3.0").await;
}

async fn an_idle_server_is_not_suspected(release: Release, version: &str) {
    let Some(released) = release.build() else { return };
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
            assert_eq!(Report::collect(&node).links[0].version.as_deref(), Some(version));
            return;
        }
        assert!(Instant::now() < end, "not within {DEADLINE:?}: it is live for 6 s: {idle:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

#[cfg(unix)]
#[tokio::test]
async fn node_js_servers_are_updated_from_0_1_0() {
    node_js_servers_are_updated(Release::V0_1_0).await;
}

#[cfg(unix)]
#[tokio::test]
async fn node_js_servers_are_updated_from_0_1_1_and_back() {
    node_js_servers_are_updated(Release::V0_1_1).await;
}

#[cfg(unix)]
#[tokio::test]
async fn node_js_servers_are_updated_from_0_2_0_and_back() {
    node_js_servers_are_updated(Release::V0_2_0).await;
}

#[cfg(unix)]
#[tokio::test]
async fn node_js_servers_are_updated_from_0_3_0_and_back() {
    node_js_servers_are_updated(Release::V0_3_0).await;
}

/// Clients move from one version's servers to the other's, and recover their sessions. For 0.1.1 and newer, the update is also rolled back.
#[cfg(unix)]
async fn node_js_servers_are_updated(release: Release) {
    let Some(released) = release.build() else { return };
    let Some(node) = nodejs::node().await else { return };
    let from = released.package(&node).await.join("tests/rolling-server.mjs");
    let goes_back = if release >= Release::V0_1_1 { "1" } else { "" };
    let mut test = tokio::process::Command::new(&node);
    test.args(["--test", "tests/rolling.test.mjs"]);
    nodejs::run(test.env("ROLLING_FROM", from).env("ROLLING_BACK", goes_back)).await;
}

/// The programs are compiled unchanged, because everything they use is stable API.
#[test]
fn released_programs_compile_with_todays_library() {
    let folder = folder("released");
    for program in ["api.rs", "kit.rs", "api_0_2_0.rs", "kit_0_2_0.rs", "api_0_3_0.rs"] {
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(program);
        rustc(&program, &folder.join("program.rmeta"), &["--crate-type=lib", "--emit=metadata"]);
    }
    fs::remove_dir_all(folder).unwrap();
    compile_examples_and_pages(Release::NEWEST);
}

#[test]
fn examples_and_pages_of_older_releases_compile_with_todays_library() {
    let Some(()) = processes::slow() else { return };
    for release in Release::ALL.into_iter().filter(|release| *release < Release::NEWEST) {
        compile_examples_and_pages(release);
    }
}

fn compile_examples_and_pages(release: Release) {
    let Some(source) = release.source() else { return };
    let folder = folder(release.commit());
    let examples = source.join("examples");
    for example in ["hello.rs", "native.rs", "emitter.rs", "chat/main.rs"] {
        let to = folder.join("program.rmeta");
        rustc(&examples.join(example), &to, &["--crate-type=bin", "--emit=metadata"]);
    }
    let pages = fs::read_dir(source.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages =
        pages.chain([source.join("README.md")]).filter(|file| file.extension().is_some_and(|it| it == "md"));
    compile_code(pages.map(|page| page.to_str().unwrap().to_owned()), &folder);
    fs::remove_dir_all(folder).unwrap();
}

/// `reference.rs` and `reference.test.mjs` compare the reference with the code, so a name that it lists exists.
#[test]
fn released_variables_routes_metrics_and_flags_are_still_in_the_reference() {
    fn words(cell: &str) -> impl Iterator<Item = &str> {
        cell.split([' ', ',', '`']).filter(|word| !word.is_empty())
    }
    let reference = fs::read_to_string(Path::new(ROOT).join("docs/reference.md")).unwrap();
    let rows: Vec<&str> = reference.lines().filter_map(|line| line.strip_prefix('|')).collect();
    // A cell may gain words, such as another command for a flag.
    let covers = |cell: &str, released: &str| words(released).all(|word| words(cell).any(|it| it == word));
    for line in include_str!("../released/names_0_3_0.txt").lines().filter(|line| !line.starts_with('#')) {
        let is_match =
            |row: &&str| row.split('|').zip(line.split('|')).all(|(cell, released)| covers(cell, released));
        assert!(rows.iter().any(is_match), "docs/reference.md has no row for the released `{line}`");
    }
}
