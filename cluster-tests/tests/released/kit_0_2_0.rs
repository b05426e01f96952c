//! The parts of the test kit that 0.1.1 and 0.2.0 added: namespaces, authentication, acknowledgements and several arguments.
//!
//! A test compiles it against the current kit; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the kit get a program of their own.

use std::net::SocketAddr;

use roomcast_testing::{Ack, Args, Client, Cluster, Rule};
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Serialize)]
pub struct Auth<'a> {
    pub token: &'a str,
}

pub async fn connect(cluster: &mut Cluster, addr: SocketAddr) {
    let _: Result<Client, Value> = cluster.client_with(0_usize, "/chat", json!({ "token": "ann" })).await;
    let _: Result<Client, Value> = cluster.client_with(1, "/", Auth { token: "bob" }).await;
    let _: Result<Client, Value> = Client::connect_with(addr, "/chat", Auth { token: "eve" }).await;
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

/// `Rule` is exported at the root of the crate, too.
pub fn rule(rule: roomcast_testing::network::Rule) -> Rule {
    rule
}

/// A test may acknowledge in another task.
pub fn is_shared(ack: Ack) -> impl Send + Sync + 'static {
    ack
}
