//! `cargo bench -p roomcast-testing --bench clients`: messages from client to client over several servers of socketioxide, with roomcast
//! and with socketioxide-redis. To measure what they cost, also with roomcast where servers keep messages for clients that come back, where
//! each request arrives at another server than that of its session, and where it only goes through a process that copies all data.
//!
//! Each server is a process, and all clients are one (`cluster-tests/bench-worker`).

mod common;
mod servers;

use std::process::Command;

use common::{Comparison, Outcome, free, output};
use serde_json::json;
use servers::{listening_broker, start};

/// A number of servers, and how many members each of 100 rooms has on how many of them.
struct Case {
    servers: usize,
    members: usize,
    spread: usize,
    /// By long-polling, and not over WebSockets.
    polling: bool,
}

/// What the clients of each server say a second, where it is measured how long messages take and what they cost. The same in all cases:
/// what a message costs depends on how busy a server is, because a busy one does more each time it wakes up.
const RATE: usize = 70;

const CASES: [Case; 5] = [
    Case { servers: 3, members: 3, spread: 3, polling: false },
    Case { servers: 3, members: 3, spread: 3, polling: true },
    Case { servers: 10, members: 10, spread: 10, polling: false },
    Case { servers: 10, members: 4, spread: 2, polling: false },
    Case { servers: 30, members: 4, spread: 2, polling: false },
];

/// roomcast, where servers keep messages for clients that come back.
const MISSED: &str = "roomcast-missed";
/// roomcast, where servers pass on every request.
const DETOUR: &str = "roomcast-detour";
/// roomcast, where a process stands before each server that only copies all data.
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
