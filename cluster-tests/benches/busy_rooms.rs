//! `just bench busy_rooms`: messages to a room with many default clients, in Node.js, Python and Rust. It measures the rate at saturation,
//! the latency at half of that rate, and the highest rate at which nothing is lost and the 99th percentile of the latency stays under 250 ms.
//!
//! Three servers and Redis share one core. All clients are one process (`cluster-tests/bench-worker`) on another.

mod common;
#[expect(dead_code, reason = "each benchmark starts only some kinds of servers")]
mod servers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use common::{BUN, Case, DIRECT, Options, Outcome, ROOMCAST, Run, SHARED_PORT, System, compare, output};
use serde::Serialize;
use serde_json::json;
use servers::{
    HAS_NAMESPACES, REDIS_STREAMS, REPLAY, SHARED_PORT_REPLAY, Servers, Setup, Stack, print_conditions,
};

const DEFAULT_SECONDS: f64 = 10.0;
const SERVERS: usize = 3;
const SMALL_ROOM_MEMBERS: usize = 30;
/// In messages per second: too slow for batches.
const LOW_RATE: usize = 15;
const LOSS_PER_MILLE: u16 = 5;
/// The beginning of a line of the worker.
const HALF_RATE_ROW: &str = "half load: rate (messages/s)\t";

/// The plan in `bench-worker/src/busy_rooms.rs` explains the fields and the variants.
#[derive(Clone, Copy)]
struct Load {
    stack: Stack,
    rooms: usize,
    members: usize,
    variant: Variant,
    /// Only Rust has handlers that can overtake each other.
    is_ordered: bool,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
enum Variant {
    Plain,
    ToOthers,
    Binary,
    Replay,
    PacketLoss,
    LowRate,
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
    let mut loads = loads(&options);
    if !*HAS_NAMESPACES {
        println!("The cases with packet loss are skipped: they need user namespaces, `ip` and `nft`.");
        loads.retain(|load| load.variant != Variant::PacketLoss);
    }
    // Latencies are comparable only at one rate. So in each case, roomcast's first measurement sets it for all its columns and rounds.
    // The forwarded column has its own rate, because that of the others may overload it.
    let half_rates = RefCell::new(BTreeMap::new());
    let has_failed = Cell::new(false);
    let measure_at_shared_rate = |run: &Run<'_, Load>| {
        let shares_rate = run.system.is_plain_roomcast();
        let group = (run.load.name(), run.system == ROOMCAST);
        let half_rate = half_rates.borrow().get(&group).copied().filter(|_| shares_rate);
        let results = measure(run, &options, cores, half_rate).inspect_err(|_| has_failed.set(true))?;
        if shares_rate && let Some(rate) = results.lines().find_map(|line| line.strip_prefix(HALF_RATE_ROW)) {
            half_rates.borrow_mut().insert(group, rate.parse()?);
        }
        Ok(results)
    };
    compare(&options, loads.into_iter().map(case).collect(), |_| Some("clients"), measure_at_shared_rate)?;
    print_conditions();
    println!(
        "\nAt half load, the columns of roomcast without forwarding have half of their first rate at saturation, and the others half of \
         their own. The rates of a search are 19 % apart. Redis runs its plain case beside replay clients. \"Bare Bun\" is one server \
         without Socket.IO."
    );
    if has_failed.get() { Err("some measurements have failed".into()) } else { Ok(()) }
}

fn loads(options: &Options) -> Vec<Load> {
    use Variant::{Binary, Churn, Deflate, LowRate, PacketLoss, Plain, Replay, Stalled, ToOthers};
    let mut loads = Vec::new();
    for (stack, clients) in [(Stack::NodeJs, 300), (Stack::Uvicorn, 100), (Stack::Rust, 300)] {
        for clients in options.clients.as_deref().unwrap_or(&[clients]) {
            let members = clients * SERVERS;
            let large = Load { stack, rooms: 1, members, variant: Plain, is_ordered: true };
            loads.push(large);
            if members >= 2 * SMALL_ROOM_MEMBERS {
                loads.push(Load {
                    rooms: members / SMALL_ROOM_MEMBERS,
                    members: SMALL_ROOM_MEMBERS,
                    ..large
                });
            }
            let variants = [LowRate, ToOthers, Binary, Replay, PacketLoss, Churn, Stalled];
            loads.extend(variants.map(|variant| Load { variant, ..large }));
            if stack == Stack::Rust {
                loads.extend([Plain, Replay].map(|variant| Load { variant, is_ordered: false, ..large }));
            }
            if stack == Stack::Uvicorn {
                loads.push(Load { variant: Deflate, ..large });
                loads.push(Load { stack: Stack::FastApi, ..large });
                loads.extend([Plain, Replay].map(|variant| Load { stack: Stack::Gevent, variant, ..large }));
            }
        }
    }
    loads
}

fn case(load: Load) -> Case<Load> {
    let mut systems = [load.stack.roomcast_systems(), load.stack.redis_systems()].concat();
    let mut on_request = vec![DIRECT];
    if load.stack == Stack::NodeJs {
        on_request.push(REDIS_STREAMS);
        if load.variant == Variant::Plain {
            systems.push(BUN);
        }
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
            Variant::PacketLoss => "0.5 % packet loss",
            Variant::LowRate => "low rate",
            Variant::Churn => "joins and leaves",
            Variant::Stalled => "one stalled client",
            Variant::Deflate => "permessage-deflate",
        };
        let handlers = if self.is_ordered { "" } else { ", handlers without order" };
        format!("{}, {rooms} of {}, {variant}{handlers}", self.stack.name(), self.members)
    }

    /// The Redis adapters have no replay.
    fn variant_for(&self, system: System) -> Variant {
        match self.variant {
            Variant::Replay if !system.is_plain_roomcast() => Variant::Plain,
            variant => variant,
        }
    }
}

fn measure(run: &Run<'_, Load>, options: &Options, cores: Cores, half_rate: Option<f64>) -> Outcome<String> {
    let load = run.load;
    let variant = load.variant_for(run.system);
    let system = match (variant, run.system) {
        (Variant::Replay, SHARED_PORT) => SHARED_PORT_REPLAY,
        (Variant::Replay, _) => REPLAY,
        (_, system) => system,
    };
    let count = if system == BUN { 1 } else { SERVERS };
    let loss_per_mille = if variant == Variant::PacketLoss { LOSS_PER_MILLE } else { 0 };
    let setup = Setup::BusyRooms { core: cores.servers, loss_per_mille };
    let servers = Servers::start(load.stack, run.program, system, count, setup)?;
    // JavaScript engines have to compile the hot code first, on the core that the servers saturate.
    let warm_up_seconds: f64 = if load.stack == Stack::NodeJs { 15.0 } else { 0.5 };
    let plan = json!({
        "balancer": servers.balancer(run.system),
        "processes": servers.processes(),
        "rooms": load.rooms,
        "members": load.members,
        "variant": variant,
        "is_ordered": load.is_ordered,
        "rate": options.rate.or((variant == Variant::LowRate).then_some(LOW_RATE)),
        "search": !options.no_search,
        "half_rate": half_rate,
        "warm_up_seconds": warm_up_seconds.min(5.0 * options.seconds),
        "seconds": options.seconds,
    });
    output(servers.launcher(Some(cores.generator)).arg(run.worker).args(["busy-rooms", &plan.to_string()]))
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
