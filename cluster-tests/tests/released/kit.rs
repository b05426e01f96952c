//! The public part of the test kit of the newest release, as users' tests use it.
//!
//! A test compiles it against today's kit; nothing runs it. This file changes only after a release: what it uses is promised to users.

use std::error::Error;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use roomcast::Node;
use roomcast_testing::{Ack, Args, Binary, Browser, Client, Cluster, Rule};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

#[derive(Serialize)]
pub struct Said<'a> {
    pub text: &'a str,
}

pub async fn serve(_: Node) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 3000))
}

pub async fn start(addr: SocketAddr) -> Cluster {
    let _: Cluster = Cluster::start(3, serve).await;
    // A closure may own something.
    let owned = Arc::new(addr);
    Cluster::start(2, async move |_: Node| *owned).await
}

pub async fn time(cluster: &mut Cluster) {
    let _: (usize, bool, Range<usize>) = (cluster.len(), cluster.is_empty(), cluster.servers());
    let _: Vec<usize> = cluster.running().collect();
    let _: Duration = cluster.now();
    cluster.sleep(Duration::from_secs(1)).await;
    let is_there = |cluster: &mut Cluster| match cluster.running().count() {
        0 => Err(String::from("a server runs")),
        _ => Ok(()),
    };
    let _: Duration = cluster.eventually(Duration::from_secs(10), is_there).await;
    let _: Duration = cluster.converged().await;
    let _: Duration = cluster.converged_within(Duration::from_secs(10)).await;
    cluster.note("a word");
    cluster.note(String::from("a word"));
}

pub async fn network(cluster: &mut Cluster) {
    cluster.partition([0], [1, 2]).await;
    cluster.partition(vec![0], &[1, 2][..]).await;
    cluster.isolate(0).await;
    cluster.delay([0], [1], Duration::from_millis(50)).await;
    for rule in rules() {
        cluster.disturb(0, 1, rule).await;
    }
    cluster.heal().await;
}

pub fn rules() -> [roomcast_testing::network::Rule; 3] {
    fn usual<T: Clone + Debug + Default + PartialEq + Send + Sync>(_: &T) {}
    let delay = Duration::from_millis(10)..Duration::from_millis(20);
    // With every field, as a literal.
    let rule = Rule { cut: false, loss: 0.1, duplicate: 0.1, reorder: 0.1, delay };
    usual(&rule);
    let Rule { cut: _, loss: _, duplicate: _, reorder: _, delay: _ } = &rule;
    [rule, Rule::cut(), Rule { loss: 0.5, ..Rule::default() }]
}

pub async fn servers(cluster: &mut Cluster) {
    cluster.freeze(1).await;
    cluster.thaw(1).await;
    cluster.kill(1).await;
    cluster.restart(1).await;
    cluster.wake(1).await;
    cluster.shut_down(1).await;
    cluster.readdress(1).await;
}

pub async fn clients(cluster: &mut Cluster, addr: SocketAddr) {
    let ann: Client = cluster.client(0).await;
    let bob: Client = Client::connect(addr).await;
    ann.emit("say", "hello").await;
    ann.emit("say", Said { text: "hello" }).await;
    ann.emit("say", &json!({ "text": "hello" })).await;
    let said: Value = bob.next("said").await;
    assert_eq!(said, "hello");
}

/// A test may share its clients between tasks, and acknowledge in another one.
pub fn is_shared(client: Client, ack: Ack) -> impl Send + Sync + 'static {
    (client, ack)
}

pub async fn connect(cluster: &mut Cluster, addr: SocketAddr) {
    let _: Result<Client, Value> = cluster.client_with(0_usize, "/chat", json!({ "token": "ann" })).await;
    let _: Result<Client, Value> = cluster.client_with(1, "/", Said { text: "bob" }).await;
    let _: Result<Client, Value> = Client::connect_with(addr, "/chat", Said { text: "eve" }).await;
}

pub async fn events(ann: &Client, bob: &Client) {
    let args: Args<(&str, u8)> = Args(("lobby", 7));
    let _: (&str, u8) = args.0;
    ann.emit("say", args).await;
    let _: Value = ann.emit_with_ack("join", "lobby").await;
    let _: Value = ann.emit_with_ack("say", Args(["lobby", "hello"])).await;
    let (_, ack): (Value, Ack) = bob.next_with_ack("ready?").await;
    let () = ack.send(true);
    let (_, ack) = bob.next_with_ack("ready?").await;
    ack.send(Args((true, "now")));
    let _: Value = bob.expect_none("secret", "said").await;
}

pub async fn start_on_hosts(hosts: Vec<String>, addr: SocketAddr) {
    let _: Cluster = Cluster::start_on_hosts(["a", "a", "b", "c"], serve).await;
    let _: Cluster = Cluster::start_on_hosts(hosts, move |_node| async move { addr }).await;
}

pub async fn power_cycle(cluster: &mut Cluster, host: &str) {
    let () = cluster.power_off(host).await;
    let servers: Vec<usize> = cluster.servers_on(host);
    for server in servers {
        cluster.restart(server).await;
    }
}

async fn run(_: Node, _: TcpListener) -> io::Result<()> {
    unimplemented!()
}

async fn run_with_state(_: Node, _: TcpListener, _: String) -> Result<(), Box<dyn Error>> {
    unimplemented!()
}

pub async fn start_whole_servers(hosts: Vec<String>, state: String) {
    let _: Cluster = Cluster::serve(3, run).await;
    let _: Cluster = Cluster::serve(3, move |node, listener| run_with_state(node, listener, state)).await;
    let _: Cluster = Cluster::serve_on_hosts(["a", "a", "b", "c"], run).await;
    let _: Cluster = Cluster::serve_on_hosts(hosts, run).await;
}

pub async fn browsers(cluster: &mut Cluster) {
    let () = cluster.socketio_path("/realtime");
    let _: Browser = cluster.browser(0).await;
    let _: Result<Browser, Value> = cluster.browser_with(1, "/admin", json!({ "token": "ann" })).await;
    let _: Result<Browser, Value> = cluster.browser_with(1, "/", ()).await;
}

pub async fn reconnect(browser: &Browser) {
    let () = browser.go_offline().await;
    let () = browser.reconnect(1).await;
    let _: String = browser.verdict("lobby").await;
    let _: String = browser.verdict(None).await;
    let _: Option<usize> = browser.server();
    let _: bool = browser.is_upgraded();
}

pub async fn binary(browser: &Browser, bytes: Vec<u8>) {
    let client: &Client = browser;
    client.emit("upload", Binary(b"bytes")).await;
    let _: Value = browser.emit_with_ack("upload", json!({ "file": Binary(&bytes) })).await;
}
