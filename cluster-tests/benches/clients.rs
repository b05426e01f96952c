//! `just bench clients`: messages between the clients of small rooms across several servers, in Node.js, Python and Rust, with roomcast
//! and with the Redis adapters. Further roomcast variants measure the overhead of replay, of forwarding every request, and of a plain
//! TCP relay.
//!
//! Each server is a process, and all clients share one process (`cluster-tests/bench-worker`).

mod common;
#[expect(dead_code, reason = "each benchmark starts only some kinds of servers")]
mod servers;

use std::process::Command;

use common::{Case, FORWARDED, Options, Outcome, ROOMCAST, Run, System, compare, output};
use serde::Serialize;
use serde_json::json;
use servers::{
    NODEJS_REDIS, PYTHON_REDIS, REDIS_SHARDED, REDIS_STREAMS, RELAYED, REPLAY, RUST_REDIS, Servers, Setup,
    Stack,
};

/// Messages per second from each Rust server's clients while latency and CPU time are measured. The same in all cases, because the cost
/// of a message depends on the load: a busy server does more work per wakeup.
const RUST_RATE: usize = 70;
/// V8 has to compile the hot code first, however short the measurement is.
const NODEJS_WARM_UP_SECONDS: f64 = 3.0;

/// The plan in `bench-worker/src/clients.rs` explains the fields.
#[derive(Clone)]
struct Load {
    stack: Stack,
    servers: usize,
    rooms: usize,
    members: usize,
    layouts: Vec<Layout>,
    polling: bool,
    window: usize,
    burst: usize,
    rate: usize,
}

#[derive(Clone, Serialize)]
struct Layout {
    prefix: &'static str,
    spread: usize,
    sender: Option<usize>,
}

const DEFAULT_SECONDS: f64 = 2.0;

fn main() -> Outcome<()> {
    let options = Options::parse(DEFAULT_SECONDS)?;
    let cases = nodejs_cases().into_iter().chain(python_cases()).chain(rust_cases()).collect();
    compare(&options, cases, |_| Some("clients"), |run| measure(run, &options))
}

fn nodejs_cases() -> [Case<Load>; 2] {
    let all = Layout { prefix: "members on all servers, ", spread: 3, sender: Some(0) };
    let one = Layout { prefix: "members on one server, ", spread: 1, sender: Some(0) };
    let websocket = Load {
        stack: Stack::NodeJs,
        servers: 3,
        rooms: 100,
        members: 3,
        layouts: vec![all.clone(), one],
        polling: false,
        window: 400,
        burst: 1,
        rate: 300,
    };
    let polling = Load { layouts: vec![all], polling: true, rate: 200, ..websocket.clone() };
    [
        case("", websocket, &[ROOMCAST, FORWARDED, NODEJS_REDIS, REDIS_SHARDED, REDIS_STREAMS], &[]),
        case("", polling, &[ROOMCAST, FORWARDED], &[NODEJS_REDIS, REDIS_SHARDED, REDIS_STREAMS]),
    ]
}

fn python_cases() -> [Case<Load>; 2] {
    [Stack::Uvicorn, Stack::Gevent].map(|stack| {
        let load = Load {
            stack,
            servers: 4,
            rooms: 24,
            members: 4,
            layouts: vec![
                Layout { prefix: "members on one worker, ", spread: 1, sender: Some(1) },
                Layout { prefix: "members on all workers, ", spread: 4, sender: Some(0) },
            ],
            polling: false,
            window: 400,
            // python-socketio starts a task for each event of a client, which would hide the cost of the emit.
            burst: 50,
            rate: 100,
        };
        case("", load, &[ROOMCAST, FORWARDED, PYTHON_REDIS], &[])
    })
}

fn rust_cases() -> [Case<Load>; 5] {
    let three = Load {
        stack: Stack::Rust,
        servers: 3,
        rooms: 100,
        members: 3,
        layouts: Vec::new(),
        polling: false,
        window: 128,
        burst: 1,
        rate: 0,
    };
    let rust_case = |load: Load, spread: usize, systems: &[System]| {
        let detail = format!(", {} servers, members on {spread}", load.servers);
        let layouts = vec![Layout { prefix: "", spread, sender: None }];
        let mut on_request = vec![REPLAY, FORWARDED, RELAYED, RUST_REDIS];
        on_request.retain(|system| !systems.contains(system));
        case(&detail, Load { layouts, rate: RUST_RATE * load.servers, ..load }, systems, &on_request)
    };
    [
        rust_case(three.clone(), 3, &[ROOMCAST, FORWARDED]),
        rust_case(Load { polling: true, ..three.clone() }, 3, &[ROOMCAST, FORWARDED]),
        rust_case(Load { servers: 10, members: 10, ..three.clone() }, 10, &[ROOMCAST, RUST_REDIS, REPLAY]),
        rust_case(Load { servers: 10, members: 4, ..three.clone() }, 2, &[ROOMCAST, RUST_REDIS]),
        rust_case(Load { servers: 30, members: 4, ..three }, 2, &[ROOMCAST, RUST_REDIS]),
    ]
}

fn case(detail: &str, load: Load, systems: &[System], on_request: &[System]) -> Case<Load> {
    let transport = if load.polling { "long-polling" } else { "WebSocket" };
    Case {
        name: format!("{}{detail}, {transport}", load.stack.name()),
        shared_table: None,
        program: load.stack.program(),
        systems: systems.to_vec(),
        on_request: on_request.to_vec(),
        load,
    }
}

fn measure(run: &Run<'_, Load>, options: &Options) -> Outcome<String> {
    let load = run.load;
    let servers = Servers::start(load.stack, run.program, run.system, load.servers, Setup::Usual)?;
    let warm_up_seconds =
        if load.stack == Stack::NodeJs { NODEJS_WARM_UP_SECONDS } else { options.seconds / 4.0 };
    let plan = json!({
        "servers": servers.addresses,
        "processes": servers.processes(),
        "rooms": load.rooms,
        "members": load.members,
        "layouts": load.layouts,
        "polling": load.polling,
        "detour": run.system == FORWARDED,
        "window": load.window,
        "burst": load.burst,
        "rate": options.rate.unwrap_or(load.rate),
        "unit": if load.stack == Stack::Rust { "Publish" } else { "Delivery" },
        "idle": load.servers >= 10,
        "warm_up_seconds": warm_up_seconds,
        "seconds": options.seconds,
    });
    output(Command::new(run.worker).args(["clients", &plan.to_string()]))
}
