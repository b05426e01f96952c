//! `just bench-busy-rooms`: the highest rate of messages to a room with many members, in Node.js, Python and Rust. A rate counts if nothing
//! is lost, and the 99th percentile of the latency stays under 250 ms.
//!
//! Three servers and Redis share one core. All clients are one process (`cluster-tests/bench-worker`) on another.

mod common;
#[expect(dead_code, reason = "each benchmark starts only some kinds of servers")]
mod servers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use common::{BUN, Case, Options, Outcome, ROOMCAST, Run, System, compare, output};
use serde::Serialize;
use serde_json::json;
use servers::{
    NODEJS_REDIS, PYTHON_REDIS, REDIS_SHARDED, REDIS_STREAMS, REPLAY, RUST_REDIS, Servers, Setup, Stack,
    pinned,
};

const DEFAULT_SECONDS: f64 = 10.0;
const SERVERS: usize = 3;
const SMALL_ROOM_MEMBERS: usize = 30;
/// The beginning of the worker's line with the result of its search.
const RATE_ROW: &str = "highest rate (messages/s)\t";

/// The plan in `bench-worker/src/busy_rooms.rs` explains the fields and the variants.
#[derive(Clone, Copy)]
struct Load {
    stack: Stack,
    rooms: usize,
    members: usize,
    variant: Variant,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
enum Variant {
    Plain,
    ToOthers,
    Binary,
    Replay,
    Forwarded,
    Churn,
    Stalled,
    Deflate,
}

#[derive(Clone, Copy)]
struct Cores {
    servers: usize,
    generator: usize,
}

fn main() -> Outcome<()> {
    let options = Options::parse(DEFAULT_SECONDS)?;
    let cores = cores()?;
    let rates = RefCell::new(BTreeMap::new());
    let has_failed = Cell::new(false);
    let measure_from_last_rate = |run: &Run<'_, Load>| {
        // The program tells roomcast from its baseline.
        let key = (run.load.name(), run.system.id, run.program.to_owned());
        let earlier_rate = rates.borrow().get(&key).copied();
        let results = measure(run, &options, cores, earlier_rate).inspect_err(|_| has_failed.set(true))?;
        if let Some(rate) = results.lines().find_map(|line| line.strip_prefix(RATE_ROW)) {
            rates.borrow_mut().insert(key, rate.parse()?);
        }
        Ok(results)
    };
    compare(&options, loads().into_iter().map(case).collect(), |_| Some("clients"), measure_from_last_rate)?;
    println!(
        "\nNetwork: loopback. The rates of a search are 19 % apart, and the other rows are measured at each system's own rate. Redis runs its \
         plain case beside replay and forwarded clients. \"Bare Bun\" is one server without Socket.IO."
    );
    if has_failed.get() { Err("some measurements have failed".into()) } else { Ok(()) }
}

fn loads() -> Vec<Load> {
    use Variant::{Binary, Churn, Deflate, Forwarded, Plain, Replay, Stalled, ToOthers};
    let mut loads = Vec::new();
    for (stack, members) in [(Stack::NodeJs, 900), (Stack::Uvicorn, 300), (Stack::Rust, 900)] {
        let large = Load { stack, rooms: 1, members, variant: Plain };
        loads.push(large);
        loads.push(Load { rooms: members / SMALL_ROOM_MEMBERS, members: SMALL_ROOM_MEMBERS, ..large });
        loads.extend(
            [ToOthers, Binary, Replay, Forwarded, Churn, Stalled].map(|variant| Load { variant, ..large }),
        );
        if stack == Stack::Uvicorn {
            loads.push(Load { variant: Deflate, ..large });
            loads.extend([Stack::FastApi, Stack::Gevent].map(|stack| Load { stack, ..large }));
        }
    }
    loads
}

fn case(load: Load) -> Case<Load> {
    let (mut systems, on_request) = match load.stack {
        Stack::NodeJs => (vec![ROOMCAST, REDIS_SHARDED], vec![NODEJS_REDIS, REDIS_STREAMS]),
        Stack::Uvicorn | Stack::FastApi | Stack::Gevent => (vec![ROOMCAST, PYTHON_REDIS], Vec::new()),
        Stack::Rust => (vec![ROOMCAST, RUST_REDIS], Vec::new()),
    };
    if load.stack == Stack::NodeJs && load.variant == Variant::Plain {
        systems.push(BUN);
    }
    Case { name: load.name(), shared_table: None, program: load.stack.program(), systems, on_request, load }
}

impl Load {
    fn name(&self) -> String {
        let rooms = if self.rooms == 1 { "one room".to_owned() } else { format!("{} rooms", self.rooms) };
        let variant = match self.variant {
            Variant::Plain => "plain",
            Variant::ToOthers => "socket.to",
            Variant::Binary => "binary data",
            Variant::Replay => "replay clients",
            Variant::Forwarded => "forwarded clients",
            Variant::Churn => "joins and leaves",
            Variant::Stalled => "one stalled client",
            Variant::Deflate => "permessage-deflate",
        };
        format!("{}, {rooms} of {}, {variant}", self.stack.name(), self.members)
    }

    /// The Redis adapters have neither replay nor forwarding.
    fn variant_for(&self, system: System) -> Variant {
        match self.variant {
            Variant::Replay | Variant::Forwarded if system != ROOMCAST => Variant::Plain,
            variant => variant,
        }
    }
}

fn measure(
    run: &Run<'_, Load>,
    options: &Options,
    cores: Cores,
    earlier_rate: Option<f64>,
) -> Outcome<String> {
    let load = run.load;
    let variant = load.variant_for(run.system);
    let system = if variant == Variant::Replay { REPLAY } else { run.system };
    let count = if system == BUN { 1 } else { SERVERS };
    let servers =
        Servers::start(load.stack, run.program, system, count, Setup::BusyRooms { core: cores.servers })?;
    // JavaScript engines have to compile the hot code first.
    let warm_up_seconds: f64 = if load.stack == Stack::NodeJs { 5.0 } else { 0.5 };
    let plan = json!({
        "servers": servers.addresses,
        "processes": servers.processes(),
        "rooms": load.rooms,
        "members": load.members,
        "variant": variant,
        "rate": options.rate,
        "earlier_rate": earlier_rate,
        "warm_up_seconds": warm_up_seconds.min(options.seconds),
        "seconds": options.seconds,
    });
    output(pinned(run.worker, cores.generator).args(["busy-rooms", &plan.to_string()]))
}

/// The first and the last core that this process may use.
fn cores() -> Outcome<Cores> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    match Vec::from_iter(list.trim().split([',', '-']))[..] {
        [first, .., last] => Ok(Cores { servers: first.parse()?, generator: last.parse()? }),
        _ => Err("this benchmark needs Linux and two cores".into()),
    }
}
