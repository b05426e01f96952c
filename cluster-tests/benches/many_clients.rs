//! `just bench-many-clients`: three Socket.IO servers with up to 5,000 default clients each, in Node.js, Python and Rust. The clients
//! connect all at once, receive broadcasts, send messages to the rooms of single users, and disconnect all at once. CPU time and memory are
//! those of all servers and Redis.
//!
//! Each server is a process, and all clients share one (`cluster-tests/bench-worker`).

mod common;
#[expect(dead_code, reason = "each benchmark starts only some kinds of servers")]
mod servers;

use common::{Case, DIRECT, Options, Outcome, ROOMCAST, Run, STICKY, System, compare, output};
use serde_json::json;
use servers::{
    NODEJS_REDIS, PYTHON_REDIS, REDIS_SHARDED, REDIS_STREAMS, RUST_REDIS, Servers, Setup, Stack,
    print_conditions,
};

const SERVERS: usize = 3;
/// The limit: a single server, with as many clients as each server of a cluster.
const NO_ADAPTER: System = System { id: "no-adapter", title: "no adapter" };

struct Load {
    stack: Stack,
    /// Clients per server.
    clients: usize,
}

const DEFAULT_SECONDS: f64 = 2.0;

fn main() -> Outcome<()> {
    let options = Options::parse(DEFAULT_SECONDS)?;
    let mut cases = Vec::new();
    for stack in [Stack::NodeJs, Stack::Uvicorn, Stack::Gevent, Stack::Rust] {
        let (clients, systems, on_request) = match stack {
            Stack::NodeJs => (
                5000,
                vec![ROOMCAST, DIRECT, NODEJS_REDIS, REDIS_SHARDED, NO_ADAPTER],
                vec![STICKY, REDIS_STREAMS],
            ),
            Stack::Uvicorn | Stack::FastApi | Stack::Gevent => {
                (500, vec![ROOMCAST, DIRECT, PYTHON_REDIS], vec![STICKY, NO_ADAPTER])
            }
            Stack::Rust => (5000, vec![ROOMCAST, DIRECT, RUST_REDIS], vec![STICKY, NO_ADAPTER]),
        };
        for &clients in options.clients.as_deref().unwrap_or(&[clients]) {
            cases.push(Case {
                name: format!("{}, {clients} clients per server", stack.name()),
                shared_table: None,
                program: stack.program(),
                systems: systems.clone(),
                on_request: on_request.clone(),
                load: Load { stack, clients },
            });
        }
    }
    compare(&options, cases, |_| Some("clients"), |run| measure(run, options.seconds))?;
    print_conditions();
    println!("\n\"No adapter\" is one server with a third of the clients.");
    Ok(())
}

fn measure(run: &Run<'_, Load>, seconds: f64) -> Outcome<String> {
    let Load { stack, clients } = *run.load;
    let count = if run.system == NO_ADAPTER { 1 } else { SERVERS };
    let servers = Servers::start(stack, run.program, run.system, count, Setup::ManyClients)?;
    let plan = json!({
        "balancer": servers.balancer(run.system),
        "processes": servers.processes(),
        "clients": clients,
        "warm_up": match stack {
            Stack::NodeJs => 15_000,
            Stack::Rust => 5000,
            Stack::Uvicorn | Stack::FastApi | Stack::Gevent => 300,
        },
        "seconds": seconds,
    });
    let results = output(servers.launcher(None).arg(run.worker).args(["many-clients", &plan.to_string()]))?;
    // Of a single server, only the figures for one client or delivery are comparable.
    let is_comparable = |line: &&str| count == SERVERS || line.contains(" per ");
    Ok(results.lines().filter(is_comparable).collect::<Vec<_>>().join("\n"))
}
