//! `cargo bench -p roomcast-testing --bench clients`: client-to-client messages across several socketioxide servers, with roomcast
//! and with socketioxide-redis. Further roomcast variants measure the overhead of replay, of forwarding every request, and of a plain
//! TCP relay.
//!
//! Each server is a process, and all clients share one process (`cluster-tests/bench-worker`).

mod common;
mod servers;

use std::process::Command;

use common::{Comparison, Outcome, free, output};
use serde_json::json;
use servers::{listening_broker, start};

/// The number of servers, the members in each of 100 rooms, and the number of servers that a room spans.
struct Case {
    servers: usize,
    members: usize,
    spread: usize,
    /// Long-polling instead of WebSockets.
    polling: bool,
}

/// Messages per second from each server's clients while latency and CPU time are measured. The same in all cases, because the cost
/// of a message depends on the load: a busy server does more work per wakeup.
const RATE: usize = 70;

const CASES: [Case; 5] = [
    Case { servers: 3, members: 3, spread: 3, polling: false },
    Case { servers: 3, members: 3, spread: 3, polling: true },
    Case { servers: 10, members: 10, spread: 10, polling: false },
    Case { servers: 10, members: 4, spread: 2, polling: false },
    Case { servers: 30, members: 4, spread: 2, polling: false },
];

/// roomcast with replay.
const MISSED: &str = "roomcast-missed";
/// roomcast with every request forwarded.
const DETOUR: &str = "roomcast-detour";
/// roomcast with a TCP relay in front of each server.
const RELAYED: &str = "roomcast-relay";

fn main() -> Outcome<()> {
    let name = |case: &Case| {
        let transport = if case.polling { ", long-polling" } else { "" };
        format!("{} servers, members on {}{transport}", case.servers, case.spread)
    };
    let comparison = Comparison {
        systems: &["roomcast", MISSED, DETOUR, RELAYED, "socketioxide-redis"],
        cases: CASES.iter().map(name).collect(),
        feature: |_| Some("clients"),
        seconds: 4.0,
    };
    comparison.run(|worker, system, case, seconds| {
        let (case, address) = (&CASES[case], free()?);
        let broker = listening_broker(system, address)?;
        let adapter = if [DETOUR, RELAYED].contains(&system) { "roomcast" } else { system };
        let (mut servers, mut http) = (Vec::new(), Vec::new());
        for name in 0..case.servers {
            let (server, mut listens) =
                start(worker, &["serve", adapter, &name.to_string(), &address.to_string()])?;
            servers.push(server);
            if system == RELAYED {
                let (relay, before) = start(worker, &["relay", &listens])?;
                servers.push(relay);
                listens = before;
            }
            http.push(listens);
        }
        let plan = json!({
            "servers": http,
            "processes": servers.iter().chain(&broker).map(|running| running.0.id()).collect::<Vec<_>>(),
            "rooms": 100,
            "members": case.members,
            "spread": case.spread,
            "polling": case.polling,
            "detour": system == DETOUR,
            "rate": (RATE * case.servers) as f64,
            "seconds": seconds,
        });
        output(Command::new(worker).args(["clients", &plan.to_string()]))
    })
}
