//! Node.js servers in one cluster with Rust servers.

use std::process::Stdio;

use roomcast::{ClusterSecret, Node, ServerEvent, SocketInfo};
use serde_json::{Value, json};
use support::prepare::npm_package;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::processes::{self, Process};

/// The same secret as in `src/nodejs/tests/cluster.mjs`.
const SECRET: &str = "5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_commands_from_rust_reach_a_node_js_server() {
    let Some(node) = npm_package() else { return };
    let rust = Node::builder().id("rust").listen("127.0.0.1:0").secret(ClusterSecret::parse(SECRET).unwrap());
    let rust = rust.start().await.unwrap();
    let main = rust.namespace("/").unwrap();
    let sum = async |event: ServerEvent<Vec<i32>>| event.data.iter().sum::<i32>();
    main.on_server_event("sum", sum).unwrap().detach();

    let mut js = Command::new(node);
    js.arg("tests/asked-server.mjs").arg(rust.local_addr().to_string()).current_dir(processes::PACKAGE);
    let mut js = js.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(js.stdout.take().unwrap()).lines();
    let line = timeout(processes::DEADLINE, lines.next_line()).await.expect("it starts").unwrap().unwrap();
    let printed: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(printed["sums"], json!([6]));

    let id = printed["id"].as_str().unwrap().to_owned();
    let next = main.servers().emit_with_ack::<i32>("next", &1, processes::DEADLINE).await.unwrap();
    assert_eq!((next.value[0].1, &next.missing[..]), (2, &[][..]));
    assert_eq!(main.to("room").count().await.unwrap().value, 1);
    assert_eq!(main.to("nobody").count().await.unwrap().value, 0);
    let mut rooms = [("room".to_owned(), 1), ("7".to_owned(), 1), (id.clone(), 1)];
    rooms.sort();
    assert_eq!(main.rooms().await.unwrap().value, rooms);
    let [socket] = &main.to("7").sockets().await.unwrap().value[..] else { panic!("one socket") };
    assert_eq!((&socket.id, socket.node.as_str(), socket.rooms.len()), (&id, "js", 3));
    assert_eq!(serde_json::from_slice::<Value>(&socket.data).unwrap(), json!({ "name": "Ann" }));

    main.to("room").join("other").unwrap();
    main.to("other").leave("7").unwrap();
    let mut rooms = main.to("other").rooms().await.unwrap().value;
    rooms.sort();
    let mut expected = ["other".to_owned(), "room".to_owned(), id];
    expected.sort();
    assert_eq!(rooms, expected);
    main.to("other").disconnect().unwrap();
    assert!(timeout(processes::DEADLINE, js.wait()).await.expect("it ends").unwrap().success());
}

/// The user of a client, which Rust servers set as text, and Node.js servers as `socket.data.user`.
fn user(client: &SocketInfo) -> String {
    let data = serde_json::from_slice::<Value>(&client.data).unwrap_or_default();
    data["user"].as_str().map_or_else(|| String::from_utf8_lossy(&client.data).into(), str::to_owned)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_and_node_js_see_the_same_presence() {
    let Some(node) = npm_package() else { return };
    let rust = Node::builder().id("rust").listen("127.0.0.1:0").secret(ClusterSecret::parse(SECRET).unwrap());
    let rust = rust.start().await.unwrap();
    let main = rust.namespace("/").unwrap();
    let join = |name: &'static str| {
        let client = main.connect(|_| {});
        client.set_data(name).unwrap();
        client.join("hall").unwrap();
        client
    };
    let _ann = join("ann");
    let mut js = Command::new(node);
    js.arg("tests/presence/present-server.mjs")
        .arg(rust.local_addr().to_string())
        .current_dir(processes::PACKAGE);
    let mut js = Process::spawn("the Node.js server", js);
    let mut list = main.presence("hall").by(user).watch().await.unwrap();
    let mut becomes = async |expected: Value| {
        loop {
            let people = list.list().map(|person| (person.key.to_string(), json!(person.clients.len())));
            if Value::Object(people.collect()) == expected {
                break;
            }
            timeout(processes::DEADLINE, list.next()).await.expect("Rust sees it").unwrap();
        }
        js.logs(&[&expected.to_string()]).await;
    };
    // One of the clients is that of Node.js.
    becomes(json!({ "ann": 2 })).await;
    let bob = join("bob");
    becomes(json!({ "ann": 2, "bob": 1 })).await;
    bob.set_data("bert").unwrap();
    becomes(json!({ "ann": 2, "bert": 1 })).await;
    main.to("hall").leave("hall").unwrap();
    becomes(json!({})).await;
    js.write("end").await;
    assert!(js.end().await.success());
}
