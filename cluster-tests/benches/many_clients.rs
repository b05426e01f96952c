//! `just bench-many-clients`: three Socket.IO servers with thousands of WebSocket clients each, in Rust and in Node.js. The clients connect
//! all at once, receive broadcasts, send messages to the rooms of single users, and disconnect all at once. CPU time and memory are
//! those of all servers and Redis.
//!
//! Each server is a process, and all clients share one (`cluster-tests/bench-worker`). Node.js servers use the last build of the npm package.

mod common;
mod servers;

use std::path::Path;
use std::process::Command;

use common::{Comparison, Outcome, free, output};
use serde_json::json;
use servers::{listening_broker, start};

#[derive(Clone, Copy)]
enum Language {
    Rust,
    NodeJs,
}

struct Case {
    language: Language,
    /// Clients per server.
    clients: usize,
}

const SERVERS: usize = 3;
const NODEJS_SERVER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../src/nodejs/bench/many-clients-server.mjs");

/// socketioxide-redis, or `@socket.io/redis-adapter`.
const REDIS: &str = "redis";
/// `@socket.io/redis-streams-adapter`. Rust has no counterpart.
const REDIS_STREAMS: &str = "redis-streams";
/// The sharded mode of `@socket.io/redis-adapter`, which subscribes to each room. Rust has no counterpart.
const REDIS_SHARDED: &str = "redis-sharded";
/// The limit: a single server, with as many clients as each server of a cluster.
const NO_ADAPTER: &str = "no-adapter";

fn main() -> Outcome<()> {
    let sizes = std::env::args().skip_while(|arg| arg != "--clients").nth(1);
    let sizes =
        sizes.as_deref().unwrap_or("5000").split(',').map(str::parse).collect::<Result<Vec<_>, _>>()?;
    let cases: Vec<Case> = [Language::Rust, Language::NodeJs]
        .into_iter()
        .flat_map(|language| sizes.iter().map(move |&clients| Case { language, clients }))
        .collect();
    let name = |case: &Case| match case.language {
        Language::Rust => format!("Rust, {} clients per server", case.clients),
        Language::NodeJs => format!("Node.js, {} clients per server", case.clients),
    };
    let comparison = Comparison {
        systems: &["roomcast", REDIS, REDIS_SHARDED, REDIS_STREAMS, NO_ADAPTER],
        cases: cases.iter().map(name).collect(),
        feature: |_| Some("clients"),
        seconds: 2.0,
    };
    comparison.run(|worker, system, case, seconds| measure(worker, system, &cases[case], seconds))?;
    println!(
        "\nNetwork: loopback. {NO_ADAPTER} is one server with a third of the clients: compare only its CPU time and memory."
    );
    Ok(())
}

fn measure(worker: &Path, system: &str, case: &Case, seconds: f64) -> Outcome<String> {
    let (program, command, adapter) = match (case.language, system) {
        (Language::Rust, REDIS_SHARDED | REDIS_STREAMS) => return Ok(String::new()),
        (Language::Rust, REDIS) => (worker, "serve", "socketioxide-redis"),
        (Language::Rust, _) => (worker, "serve", system),
        (Language::NodeJs, _) => (Path::new("node"), NODEJS_SERVER, system),
    };
    let address = free()?;
    let broker = listening_broker(if system.starts_with(REDIS) { REDIS } else { system }, address)?;
    let (mut servers, mut http) = (Vec::new(), Vec::new());
    for name in 0..if system == NO_ADAPTER { 1 } else { SERVERS } {
        let (server, listens) = start(program, &[command, adapter, &name.to_string(), &address.to_string()])?;
        servers.push(server);
        http.push(listens);
    }
    let plan = json!({
        "servers": http,
        "processes": servers.iter().chain(&broker).map(|running| running.0.id()).collect::<Vec<_>>(),
        "clients": case.clients,
        "seconds": seconds,
    });
    output(Command::new(worker).args(["many-clients", &plan.to_string()]))
}
