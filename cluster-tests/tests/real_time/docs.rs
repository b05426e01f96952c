//! Follows pages of the manual that have a complete Rust program.

use std::fs;

use support::pages::{Split, block};
use support::programs::rustc;
use support::{ROOT, folder};

use crate::cli::{sh, sh_within};
use crate::processes::{self, Process};
use crate::socketio_clients::{Clients, assert_all_received_in_order};

/// Follows the page as a user would: create a package, write a server, see the test fail, apply the change, and see it pass.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_split_is_tested_as_the_page_says() {
    let page = "docs/test-a-split.md";
    let folder = folder("split");
    std::os::unix::fs::symlink(ROOT, folder.join("roomcast")).unwrap();
    // Uses the workspace's lock file, so that no crate is downloaded.
    let make = block(page, "sh", "cargo new").replace("cd chat", "cd chat && cp ../roomcast/Cargo.lock .");
    #[rustfmt::skip] // The repository's URL can have any length.
    let url = r#"--git "<URL of this repository>""#;
    assert_eq!(make.matches(url).count(), 2);
    let make = make.replace(&format!("--dev {url}"), "--dev --path ../roomcast/cluster-tests");
    let make = make.replace(url, "--path ../roomcast");
    let make = format!("cd {}\n{make}", folder.display());
    // `cargo add` waits for the registry, and for other cargo processes that hold the lock of its cache.
    let (is_success, printed) = sh_within(10 * processes::DEADLINE, &make).await;
    assert!(is_success, "{printed}");

    let Split { server, changed, test } = Split::of(page);
    let project = folder.join("chat");
    let (library, program) = (project.join("libchat.rlib"), project.join("split"));
    fs::create_dir(project.join("tests")).unwrap();
    fs::write(project.join("tests/split.rs"), &test).unwrap();
    for (server, passes) in [(server, false), (changed, true)] {
        fs::write(project.join("src/lib.rs"), server).unwrap();
        rustc(&project.join("src/lib.rs"), &library, &["--crate-type=lib", "--crate-name=chat"]);
        let chat = format!("--extern=chat={}", library.display());
        rustc(&project.join("tests/split.rs"), &program, &["--test", &chat]);
        let (is_success, printed) = sh(&program.display().to_string()).await;
        assert_eq!(is_success, passes, "{printed}");
        assert_eq!(printed.contains(block(page, "text", "no verdict").trim()), !passes, "{printed}");
    }

    // The same server, with the official client.
    if let Some(mut clients) = Clients::start() {
        let (main, program) = (project.join("src/main.rs"), project.join("server"));
        let serve = "let node = roomcast::Node::from_env().unwrap().start().await.unwrap();
            let listener = tokio::net::TcpListener::bind(\"127.0.0.1:0\").await.unwrap();
            println!(\"on {}\", listener.local_addr().unwrap());
            chat::run(node, listener).await.unwrap()";
        fs::write(&main, format!("#[tokio::main] async fn main() {{ {serve} }}")).unwrap();
        rustc(&main, &program, &[&format!("--extern=chat={}", library.display())]);
        let server = Process::spawn(page, tokio::process::Command::new(program));
        let addr = server.line("on ").await.parse().unwrap();
        assert_all_received_in_order(&mut clients, "split", addr).await;
    }
    fs::remove_dir_all(folder).unwrap();
}
