//! Tests the `chat` example's page and the dashboard in a headless browser. The steps and assertions are in the scripts in `js/`.

use std::path::Path;

use serde_json::json;
use tokio::process::Command;
use tokio::sync::Mutex;

use crate::processes::{self, JS, Process, Server};

/// One browser runs at a time. Several of them starve each other on two cores, until a script misses its deadline.
static BROWSER: Mutex<()> = Mutex::const_new(());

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
    let _browser = BROWSER.lock().await;
    let [a, b] = Server::cluster(&[]).await;
    let mut script = script(&[("a", a.http), ("b", b.http)]);
    let status = script.end().await;
    assert!(status.success(), "{status}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_demo_replays_a_message_that_was_sent_while_its_server_was_stopped() {
    follow_the_readme(None).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "slow"]
async fn the_demo_warns_after_an_absence_longer_than_the_replay_log() {
    follow_the_readme(Some("2s")).await;
}

/// Types into the chat's terminal while `demo.mjs` uses its pages. With a `missed_time`, server `a` stays away for longer than that.
#[cfg(target_os = "linux")]
async fn follow_the_readme(missed_time: Option<&str>) {
    let tools = || Some((processes::node()?, processes::chromium()?, processes::tool("nsenter")?));
    let Some((node, chromium, nsenter)) = tools() else { return };
    let Some(mut chat) = crate::cli::first_command().await else { return };
    chat.env("ROOMCAST_MISSED_TIME", missed_time.unwrap_or_default());
    let _browser = BROWSER.lock().await;
    let mut chat = Process::spawn("chat", chat);
    chat.line(&format!("running servers keep messages for {}:", missed_time.unwrap_or("60s"))).await;

    let screenshot = format!("{}/demo-{}.png", env!("CARGO_TARGET_TMPDIR"), missed_time.unwrap_or("default"));
    let options = json!({ "chromium": chromium, "expires": missed_time.is_some(), "screenshot": screenshot });
    // The browser joins the chat's network namespace.
    let mut script = Command::new(nsenter);
    script.args(["--target", &chat.id().to_string(), "--user", "--net", "--preserve-credentials"]);
    script.arg(node).arg(Path::new(JS).join("demo.mjs")).arg(options.to_string());
    let mut script = Process::spawn("demo.mjs", script);
    for (request, response) in [("stop a", "a has stopped"), ("start a", "a runs again")] {
        script.line(request).await;
        chat.write("a").await;
        chat.line(response).await;
        script.write(response).await;
    }
    let status = script.end().await;
    assert!(status.success(), "{status}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "slow"]
async fn the_chat_stays_usable_on_a_phone_and_through_stalls_and_restarts() {
    play_in_namespaces("chat-faults.mjs").await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "slow"]
async fn the_dashboard_shows_missing_servers_key_conflicts_and_its_own_outage() {
    if support::prepare::npm_package().is_some() {
        play_in_namespaces("dashboard-faults.mjs").await;
    }
}

/// Runs a script that starts its own servers, in namespaces that end all of them with it. The script has its own deadlines.
#[cfg(target_os = "linux")]
async fn play_in_namespaces(name: &str) {
    let Some((node, chromium)) = processes::node().zip(processes::chromium()) else { return };
    let Some(mut script) = crate::cli::in_own_network(Path::new("unshare")).await else { return };
    let screenshots = env!("CARGO_TARGET_TMPDIR");
    let options = json!({ "chromium": chromium, "chat": processes::chat(), "screenshots": screenshots });
    script.args(["--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    script.arg(node).arg(Path::new(JS).join(name)).arg(options.to_string()).kill_on_drop(true);
    let _browser = BROWSER.lock().await;
    let output = tokio::time::timeout(10 * processes::DEADLINE, script.output()).await.unwrap().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_shows_that_a_server_is_killed() {
    let Some(script) = script("dashboard.mjs") else { return };
    let _browser = BROWSER.lock().await;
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
#[ignore = "slow"]
async fn the_dashboard_shows_partitions_splits_and_rollouts() {
    let Some(script) = script("dashboard-cluster.mjs") else { return };
    let _browser = BROWSER.lock().await;
    let [a] = Server::cluster(&[]).await;
    let mut script = script(&[("a", a.admin)]);
    for check in 0..14 {
        script.line(&format!("passed {check}")).await;
    }
    let status = script.end().await;
    assert!(status.success(), "{status}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "slow"]
async fn the_first_screen_explains_a_bad_release_a_failed_node_and_a_split() {
    let tools = || {
        processes::tool("nft")?;
        support::prepare::npm_package()?;
        Some((processes::node()?, processes::chromium()?))
    };
    let Some((node, chromium)) = tools() else { return };
    let Some(mut script) = crate::cli::in_own_network(Path::new(&node)).await else { return };
    let options = json!({ "chromium": chromium, "screenshots": env!("CARGO_TARGET_TMPDIR") });
    script.arg(Path::new(JS).join("dashboard-situations.mjs")).arg(options.to_string());
    let _browser = BROWSER.lock().await;
    let mut script = Process::spawn("dashboard-situations.mjs", script);
    for step in 0..11 {
        script.line(&format!("passed {step}")).await;
    }
    let status = script.end().await;
    assert!(status.success(), "{status}");
}
