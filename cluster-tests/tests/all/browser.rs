//! Tests the `chat` example's page and the dashboard in a headless browser. The steps and assertions are in the scripts in `js/`.

use std::path::Path;

use serde_json::json;
use tokio::process::Command;

use crate::processes::{self, JS, Process, Server};

/// Returns a launcher that runs a script with the servers' page URLs; `None` if the test must be skipped.
fn script(name: &str) -> Option<impl Fn(&[(&str, std::net::SocketAddr)]) -> Process> {
    let (node, chromium) = (processes::node()?, processes::chromium()?);
    let name = name.to_owned();
    Some(move |pages: &[(&str, std::net::SocketAddr)]| {
        let mut options = json!({ "chromium": chromium });
        for (id, addr) in pages {
            options[*id] = format!("http://{addr}/").into();
        }
        let mut command = Command::new(&node);
        command.arg(Path::new(JS).join(&name)).arg(options.to_string());
        Process::spawn(&name, command)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chat_pages_on_two_servers_exchange_messages() {
    let Some(script) = script("page.mjs") else { return };
    let [a, b] = Server::cluster(&[]).await;
    let mut script = script(&[("a", a.http), ("b", b.http)]);
    let status = script.end().await;
    assert!(status.success(), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_shows_that_a_server_is_killed() {
    let Some(script) = script("dashboard.mjs") else { return };
    let [a, b, _c] = Server::cluster(&[]).await;
    let mut script = script(&[("a", a.admin)]);
    for step in ["light", "dark", "shown"] {
        script.line(step).await;
    }
    b.process.signal("KILL").await;
    let status = script.end().await;
    assert!(status.success(), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_shows_partitions_splits_and_rollouts() {
    let Some(script) = processes::slow().and_then(|()| script("dashboard-cluster.mjs")) else { return };
    let [a] = Server::cluster(&[]).await;
    let mut script = script(&[("a", a.admin)]);
    for check in 0..7 {
        script.line(&format!("passed {check}")).await;
    }
    let status = script.end().await;
    assert!(status.success(), "{status}");
}
