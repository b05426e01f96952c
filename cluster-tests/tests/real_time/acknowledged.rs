//! The tutorial's servers in all three languages, through crashes: an acknowledged post reaches every reader, or the reader is told.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use support::pages::{block, blocks};
use support::programs::rustc;
use support::release;
use support::{ROOT, folder, prepare};
use tokio::process::Command;

use crate::processes::{self, JS, PACKAGE, Process, own_ip};

const PAGE: &str = "docs/tutorial.md";
/// Its section "Acknowledge without loss" continues the tutorial.
const RECIPES: &str = "docs/recipes.md";
/// The flush in each language, and the code that replaces it in the control.
const FLUSHES: [(&str, &str); 3] =
    [("await flush(io);", ""), ("await manager.flush(timeout=5)", "pass"), ("node.flush().await?;", "")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_posts_survive_the_crash_of_a_server_in_each_language() {
    posts_survive(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_posts_survive_fifty_crashes() {
    posts_survive(50).await;
}

async fn posts_survive(kills: u64) {
    let Some(tutorial) = Tutorial::new(&format!("acknowledged-{kills}"), true) else { return };
    let Some(servers) = tutorial.all_languages() else { return };
    let result = tutorial.play(&servers, kills).await;
    assert!(result["kills"] == kills && result["missingUntold"] == 0, "{result}");
    assert_ne!(result["incomplete"], kills * 4, "no verdict is complete: {result}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_the_flush_acknowledged_posts_are_lost_unnoticed() {
    let Some(tutorial) = Tutorial::new("unflushed", false) else { return };
    let Some(servers) = tutorial.all_languages() else { return };
    let result = tutorial.play(&servers, 100).await;
    assert_ne!(result["missingUntold"], 0, "{result}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "builds a release"]
async fn acknowledged_posts_survive_between_servers_of_the_newest_release_and_today() {
    let Some(released) = release::build() else { return };
    let Some(tutorial) = Tutorial::new("acknowledged-released", true) else { return };
    let servers = [tutorial.nodejs(0, PACKAGE.as_ref()), tutorial.nodejs(1, &released.package)];
    let result = tutorial.play(&servers, 4).await;
    assert!(result["kills"] == 4 && result["missingUntold"] == 0, "{result}");
}

/// The tutorial's own client posts while its server is down, and loads the store when its replay is incomplete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_tutorials_client_retries_and_reloads() {
    let Some(tutorial) = Tutorial::new("posts-client", true) else { return };
    let script = block(RECIPES, "sh", "posts.mjs <<'END'");
    let script = script.split_once("<<'END'\n").unwrap().1.split_once("END\n").unwrap().0;
    let Some(servers) = tutorial.all_languages() else { return };
    for server in servers {
        let folder = tutorial.folder.join("nodejs-0");
        fs::write(folder.join("posts.mjs"), script).unwrap();
        let client = || {
            let mut command = Command::new(&tutorial.node);
            command.current_dir(&folder).args(["posts.mjs", server["url"].as_str().unwrap()]);
            Process::spawn("posts.mjs", command)
        };
        let first = format!("first on {}", server["url"]);
        let mut ann = client();
        ann.write(&first).await;
        let mut running = spawn(&server);
        ann.line(&format!("> {first}")).await;
        let bob = client();
        bob.line(&format!("> {first}")).await;
        running.signal("KILL").await;
        running.end().await;
        ann.write("second").await;
        let _running = spawn(&server);
        for client in [&ann, &bob] {
            let count = |text: &str| client.lines_from(0).iter().filter(|line| line.ends_with(text)).count();
            processes::until("the post arrives", || count("> second") > 0).await;
            assert_eq!(count(&first), 1);
        }
    }
}

fn spawn(server: &Value) -> Process {
    let words: Vec<_> = server["command"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).current_dir(server["folder"].as_str().unwrap());
    command.envs(server["env"].as_object().unwrap().iter().map(|(name, it)| (name, it.as_str().unwrap())));
    // A server without a cluster is ready at once.
    command.env("ROOMCAST_SEEDS", "");
    Process::spawn(server["url"].to_string(), command)
}

/// Writes the servers as the page prints them.
struct Tutorial {
    folder: PathBuf,
    ip: IpAddr,
    node: PathBuf,
    flushes: bool,
}

impl Tutorial {
    /// `None` if the test must be skipped.
    fn new(name: &str, flushes: bool) -> Option<Self> {
        processes::node()?;
        let node = prepare::npm_package()?;
        Some(Self { node, folder: folder(name), ip: own_ip(), flushes })
    }

    /// `None` if the test must be skipped.
    fn all_languages(&self) -> Option<[Value; 3]> {
        let python = prepare::python()?;
        Some([self.nodejs(0, PACKAGE.as_ref()), self.python(1, &python), self.rust(2)])
    }

    fn nodejs(&self, index: u16, package: &Path) -> Value {
        let folder = self.folder.join(format!("nodejs-{index}"));
        let modules = folder.join("node_modules");
        fs::create_dir_all(&modules).unwrap();
        std::os::unix::fs::symlink(package, modules.join("roomcast")).unwrap();
        for name in ["socket.io", "socket.io-client"] {
            let installed = Path::new(PACKAGE).join("node_modules").join(name);
            std::os::unix::fs::symlink(installed, modules.join(name)).unwrap();
        }
        let code = block(PAGE, "js", "keepMissed").replace("127.0.0.1", &self.ip.to_string());
        fs::write(folder.join("server.mjs"), code + &self.edited(block(RECIPES, "js", "flush(io)"))).unwrap();
        self.server(index, &folder, json!([self.node, "server.mjs"]))
    }

    fn python(&self, index: u16, python: &Path) -> Value {
        let code = blocks(PAGE, "python").join("\n") + &block(RECIPES, "python", "manager.flush");
        fs::write(self.folder.join("server.py"), self.edited(code)).unwrap();
        let port = (3001 + index).to_string();
        let command = json!([python, "-m", "uvicorn", "server:app", "--host", self.ip, "--port", port]);
        self.server(index, &self.folder, command)
    }

    fn rust(&self, index: u16) -> Value {
        let code = fs::read_to_string(Path::new(ROOT).join("examples/tutorial/acknowledge.rs")).unwrap();
        let file = self.folder.join("hello.rs");
        let program = self.folder.join("hello");
        fs::write(&file, self.edited(code)).unwrap();
        rustc(&file, &program, &[]);
        self.server(index, &self.folder, json!([program]))
    }

    fn edited(&self, code: String) -> String {
        let (flush, instead) = FLUSHES.into_iter().find(|(flush, _)| code.contains(flush)).unwrap();
        if self.flushes { code } else { code.replace(flush, instead) }
    }

    fn server(&self, index: u16, folder: &Path, command: Value) -> Value {
        let ip = self.ip;
        let port = 3001 + index;
        let env = json!({
            "PORT": port.to_string(),
            "HTTP": format!("{ip}:{port}"),
            "ROOMCAST_ID": format!("s{index}"),
            "ROOMCAST_SECRET": processes::secret(),
            "ROOMCAST_LISTEN": format!("{ip}:{}", 7001 + index),
            "ROOMCAST_SEEDS": format!("{ip}:7001-7003"),
            "ROOMCAST_STATUS": format!("{ip}:{}", 9001 + index),
        });
        json!({ "url": format!("http://{ip}:{port}"), "command": command, "folder": folder, "env": env })
    }

    /// Runs `js/acknowledged.mjs`, and returns its counts.
    async fn play(&self, servers: &[Value], kills: u64) -> Value {
        let plan = json!({ "servers": servers, "kills": kills, "stopsAtLoss": !self.flushes });
        let mut command = Command::new(&self.node);
        command.arg(Path::new(JS).join("acknowledged.mjs")).arg(plan.to_string());
        let mut driver = Process::spawn("acknowledged.mjs", command);
        assert!(driver.exited().await.success());
        let result: Value = serde_json::from_str(&driver.line("").await).unwrap();
        support::skips::print_line(&format!("posts through crashes: {result}"));
        result
    }
}

impl Drop for Tutorial {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}
