//! Starts the Socket.IO servers and the broker of the benches `clients`, `many_clients` and `busy_rooms`, in any language.
//!
//! A server takes the arguments `ADAPTER NUMBER ADDRESS`, where the address is that of Redis or of the first roomcast server. It prints its
//! own HTTP address, followed by the id of its worker process if it has one, and ends when its standard input closes.
//! A further argument `busy-rooms` selects [`Setup::BusyRooms`].

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::common::{BUN, FORWARDED, Outcome, Program, ROOMCAST, Running, System, broker, free};

const PYTHON_SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/python/bench/server.py");
const BUN_SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/nodejs/bench/bun-server.mjs");

pub(crate) const RUST_REDIS: System = System { id: "redis", title: "socketioxide-redis" };
pub(crate) const PYTHON_REDIS: System = System { id: "redis", title: "Redis" };
pub(crate) const NODEJS_REDIS: System = System { id: "redis", title: "Redis adapter" };
/// The sharded mode of `@socket.io/redis-adapter`, which subscribes to each room.
pub(crate) const REDIS_SHARDED: System = System { id: "redis-sharded", title: "sharded Redis adapter" };
pub(crate) const REDIS_STREAMS: System = System { id: "redis-streams", title: "Redis Streams adapter" };
pub(crate) const REPLAY: System = System { id: "roomcast-missed", title: "roomcast with replay" };
/// roomcast with a TCP relay in front of each server: the lower bound for the cost of forwarding.
pub(crate) const RELAYED: System = System { id: "roomcast-relay", title: "roomcast behind a relay" };

#[derive(Clone, Copy)]
pub(crate) enum Setup {
    /// On all cores, and without pings.
    Usual,
    /// All processes share this core. Pings have their default interval, and a client's events are handled in order.
    BusyRooms { core: usize },
}

impl Setup {
    fn command(self, program: &Path) -> Command {
        match self {
            Self::Usual => Command::new(program),
            Self::BusyRooms { core } => pinned(program, core),
        }
    }

    fn argument(self) -> Option<&'static str> {
        matches!(self, Self::BusyRooms { .. }).then_some("busy-rooms")
    }
}

/// A language with its web server.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Stack {
    Rust,
    NodeJs,
    Uvicorn,
    /// Also under uvicorn.
    FastApi,
    Gevent,
}

impl Stack {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rust => "Rust",
            Self::NodeJs => "Node.js",
            Self::Uvicorn => "Python, uvicorn",
            Self::FastApi => "Python, mounted in FastAPI",
            Self::Gevent => "Python, gunicorn with gevent",
        }
    }

    pub(crate) fn program(self) -> Program {
        match self {
            Self::Rust => Program::Worker,
            Self::NodeJs => Program::NodeJs,
            Self::Uvicorn | Self::FastApi | Self::Gevent => Program::Python,
        }
    }

    fn command(self, program: &Path, system: System, setup: Setup) -> Command {
        let mut command =
            setup.command(if self == Self::NodeJs && system != BUN { Path::new("node") } else { program });
        match self {
            Self::Rust => command.arg("serve"),
            Self::NodeJs if system == BUN => command.arg(BUN_SERVER),
            Self::NodeJs => command.arg(program.join("bench/server.mjs")),
            Self::Uvicorn => command.args([PYTHON_SERVER, "asgi"]),
            Self::FastApi => command.args([PYTHON_SERVER, "fastapi"]),
            Self::Gevent => command.args([PYTHON_SERVER, "gevent"]),
        };
        command
    }
}

/// The running processes of one system. They end on drop, the broker last.
pub(crate) struct Servers {
    /// The address for the clients of each server.
    pub(crate) addresses: Vec<String>,
    /// The ids of the processes that serve clients, and those of the relays and the broker.
    server_ids: Vec<u32>,
    other_ids: Vec<u32>,
    running: Vec<Running>,
    _broker: Option<Running>,
}

impl Servers {
    pub(crate) fn start(
        stack: Stack,
        program: &Path,
        system: System,
        count: usize,
        setup: Setup,
    ) -> Outcome<Self> {
        let address = free()?;
        let broker = if system.id.starts_with("redis") { listening_redis(address, setup)? } else { None };
        let mut servers = Self {
            addresses: Vec::new(),
            server_ids: Vec::new(),
            other_ids: broker.iter().map(|broker| broker.0.id()).collect(),
            running: Vec::new(),
            _broker: broker,
        };
        let adapter = if [FORWARDED, RELAYED].contains(&system) { ROOMCAST.id } else { system.id };
        let start = |number: usize| {
            let mut command = stack.command(program, system, setup);
            spawn(command.args([adapter, &number.to_string(), &address.to_string()]).args(setup.argument()))
        };
        // The others start together, once their seed listens.
        servers.add(start(0)?, program, system)?;
        for process in (1..count).map(start).collect::<Outcome<Vec<_>>>()? {
            servers.add(process, program, system)?;
        }
        Ok(servers)
    }

    /// The processes to measure, for the plan of the load generator.
    pub(crate) fn processes(&self) -> Value {
        json!({ "servers": self.server_ids, "others": self.other_ids })
    }

    fn add(&mut self, server: Running, program: &Path, system: System) -> Outcome<()> {
        let (mut address, id) = self.wait_for(server)?;
        self.server_ids.push(id);
        if system == RELAYED {
            let (front, id) = self.wait_for(spawn(Command::new(program).args(["relay", &address]))?)?;
            self.other_ids.push(id);
            address = front;
        }
        self.addresses.push(address);
        Ok(())
    }

    /// Returns the address that the process prints, and the id of the process that listens there.
    fn wait_for(&mut self, mut process: Running) -> Outcome<(String, u32)> {
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().ok_or("a process has no output")?).read_line(&mut line)?;
        let mut words = line.split_whitespace();
        let address = words.next().ok_or("a server has ended during its start")?.to_owned();
        let id = words.next().map_or(Ok(process.0.id()), str::parse)?;
        self.running.push(process);
        Ok((address, id))
    }
}

/// A command whose process runs on one core, with all its threads and children.
pub(crate) fn pinned(program: &Path, core: usize) -> Command {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", &core.to_string()]).arg(program);
    command
}

fn spawn(command: &mut Command) -> Outcome<Running> {
    Ok(Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
}

fn listening_redis(address: SocketAddr, setup: Setup) -> Outcome<Option<Running>> {
    let mut broker = broker("redis", address, None, |program| setup.command(program.as_ref()))?;
    while let Some(Running(broker)) = &mut broker
        && TcpStream::connect(address).is_err()
    {
        if let Some(status) = broker.try_wait()? {
            return Err(format!("the broker ended: {status}").into());
        }
        std::thread::yield_now();
    }
    Ok(broker)
}
