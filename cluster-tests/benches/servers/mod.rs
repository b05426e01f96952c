//! Starts the Socket.IO servers and the broker of the benches `clients`, `many_clients` and `busy_rooms`, in any language.
//!
//! A server takes the arguments `ADAPTER NUMBER ADDRESS`, where the address is that of Redis or of the first roomcast server. It prints its
//! own HTTP address, followed by the id of its worker process if it has one, and ends when its standard input closes.
//! A further argument `calls` or `busy-rooms` selects that [`Setup`]. `cluster-tests/js/features` passes `features`.
//!
//! With an adapter that begins with `roomcast-shared`, all servers have the same HTTP address. In Python, each binds it with `SO_REUSEPORT`.
//! In Node.js, one `node:cluster` primary takes the number of its workers as `NUMBER`, and each worker prints a line.

mod namespace;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use serde_json::{Value, json};

use self::namespace::Namespace;
use crate::common::{
    BUN, DIRECT, FORWARDED, Outcome, Program, ROOMCAST, Running, SHARED_PORT, STICKY, System, broker, free,
};

const PYTHON_SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/python/bench/server.py");
const BUN_SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/nodejs/bench/bun-server.mjs");

pub(crate) const RUST_REDIS: System = System { id: "redis", title: "socketioxide-redis" };
pub(crate) const PYTHON_REDIS: System = System { id: "redis", title: "Redis" };
pub(crate) const NODEJS_REDIS: System = System { id: "redis", title: "Redis adapter" };
/// The sharded mode of `@socket.io/redis-adapter`, which subscribes to each room.
pub(crate) const REDIS_SHARDED: System = System { id: "redis-sharded", title: "sharded Redis adapter" };
pub(crate) const REDIS_STREAMS: System = System { id: "redis-streams", title: "Redis Streams adapter" };
pub(crate) const REPLAY: System = System { id: "roomcast-missed", title: "roomcast with replay" };
pub(crate) const SHARED_PORT_REPLAY: System =
    System { id: "roomcast-shared-missed", title: "roomcast with replay, shared port" };
/// roomcast with a TCP relay in front of each server: the lower bound for the cost of forwarding.
pub(crate) const RELAYED: System = System { id: "roomcast-relay", title: "roomcast behind a relay" };

/// Whether this machine can count and drop the packets between servers.
pub(crate) static HAS_NAMESPACES: LazyLock<bool> = LazyLock::new(|| Namespace::create(1, 1).is_ok());

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Setup {
    /// On all cores, without pings, and with loopback's packet size.
    Usual,
    /// The same with Ethernet's packet size, in a [`Namespace`] if possible.
    ManyClients,
    /// The same, and clients can make a Node.js server call other clients.
    Calls,
    /// In such a network, all processes share this core. Pings have their default interval, and a client's events are handled in order.
    BusyRooms { core: usize, loss_per_mille: u16 },
}

impl Setup {
    fn namespace(self, broker_port: u16) -> Outcome<Option<Namespace>> {
        let loss_per_mille = match self {
            Self::Usual => return Ok(None),
            Self::ManyClients | Self::Calls => 0,
            Self::BusyRooms { loss_per_mille, .. } => loss_per_mille,
        };
        HAS_NAMESPACES.then(|| Namespace::create(broker_port, loss_per_mille)).transpose()
    }

    fn core(self) -> Option<usize> {
        if let Self::BusyRooms { core, .. } = self { Some(core) } else { None }
    }

    fn argument(self) -> Option<&'static str> {
        match self {
            Self::Usual | Self::ManyClients => None,
            Self::Calls => Some("calls"),
            Self::BusyRooms { .. } => Some("busy-rooms"),
        }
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

    /// The ways to run roomcast with default clients. The first is the main comparison with Redis.
    pub(crate) fn roomcast_systems(self) -> Vec<System> {
        if self == Self::Rust { vec![STICKY, ROOMCAST] } else { vec![STICKY, SHARED_PORT, ROOMCAST] }
    }

    /// The modes of the usual Redis adapter.
    pub(crate) fn redis_systems(self) -> Vec<System> {
        match self {
            Self::Rust => vec![RUST_REDIS],
            Self::NodeJs => vec![NODEJS_REDIS, REDIS_SHARDED],
            Self::Uvicorn | Self::FastApi | Self::Gevent => vec![PYTHON_REDIS],
        }
    }

    /// Appends the program of a server, and its first arguments.
    fn add_program(self, command: &mut Command, program: &Path, system: System) {
        command.arg(if self == Self::NodeJs && system != BUN { Path::new("node") } else { program });
        match self {
            Self::Rust => command.arg("serve"),
            Self::NodeJs if system == BUN => command.arg(BUN_SERVER),
            Self::NodeJs => command.arg(program.join("bench/server.mjs")),
            Self::Uvicorn => command.args([PYTHON_SERVER, "asgi"]),
            Self::FastApi => command.args([PYTHON_SERVER, "fastapi"]),
            Self::Gevent => command.args([PYTHON_SERVER, "gevent"]),
        };
    }
}

/// The running processes of one system. They end on drop, the broker last.
pub(crate) struct Servers {
    /// The address for the clients of each server.
    pub(crate) addresses: Vec<String>,
    /// The ids of the processes that serve clients, and those of the relays, the primary and the broker.
    server_ids: Vec<u32>,
    other_ids: Vec<u32>,
    running: Vec<Running>,
    broker: Option<Running>,
    namespace: Option<Namespace>,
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
        let has_broker = system.id.starts_with("redis");
        // Without a broker, clients may use this TCP port, and their traffic must not count.
        let broker_port = if has_broker { address.port() } else { 0 };
        let mut servers = Self {
            addresses: Vec::new(),
            server_ids: Vec::new(),
            other_ids: Vec::new(),
            running: Vec::new(),
            broker: None,
            namespace: setup.namespace(broker_port)?,
        };
        if has_broker {
            servers.start_redis(address, setup)?;
        }
        let adapter =
            if [FORWARDED, RELAYED, DIRECT, STICKY].contains(&system) { ROOMCAST.id } else { system.id };
        let start = |servers: &Self, number: usize| {
            let mut command = servers.launcher(setup.core());
            stack.add_program(&mut command, program, system);
            if setup != Setup::Usual {
                command.env("TEST_ROOMCAST_MTU", "1500");
            }
            spawn(command.args([adapter, &number.to_string(), &address.to_string()]).args(setup.argument()))
        };
        if [SHARED_PORT, SHARED_PORT_REPLAY].contains(&system) && stack == Stack::NodeJs {
            servers.add_workers(start(&servers, count)?, count)?;
            return Ok(servers);
        }
        // The others start together, once their seed listens.
        servers.add(start(&servers, 0)?, program, system)?;
        for process in (1..count).map(|number| start(&servers, number)).collect::<Outcome<Vec<_>>>()? {
            servers.add(process, program, system)?;
        }
        Ok(servers)
    }

    /// The processes to measure, for the plan of the load generator.
    pub(crate) fn processes(&self) -> Value {
        json!({ "servers": self.server_ids, "others": self.other_ids, "has_link_counter": self.namespace.is_some() })
    }

    /// How the clients of a system reach these servers, for the same plan. Only roomcast works without sticky sessions.
    pub(crate) fn balancer(&self, system: System) -> Value {
        let routing = match system {
            ROOMCAST => "Random",
            DIRECT | BUN => "Direct",
            // On a shared port, all addresses are the same, and the kernel or the primary chooses a worker for each connection.
            _ => "Sticky",
        };
        json!({ "servers": self.addresses, "routing": routing })
    }

    /// A command that runs its arguments in the network of these servers. With a core, all their threads and children stay on it.
    pub(crate) fn launcher(&self, core: Option<usize>) -> Command {
        let mut command = self.namespace.as_ref().map_or_else(|| Command::new("env"), Namespace::enter);
        if let Some(core) = core {
            command.args(["taskset", "--cpu-list", &core.to_string()]);
        }
        command
    }

    /// Returns once Redis listens.
    fn start_redis(&mut self, address: SocketAddr, setup: Setup) -> Outcome<()> {
        self.broker = broker("redis", address, None, |program| {
            let mut command = self.launcher(setup.core());
            command.arg(program);
            command
        })?;
        let Running(redis) = self.broker.as_mut().ok_or("Redis has no program")?;
        self.other_ids.push(redis.id());
        // This process cannot connect to another namespace, so it looks for a socket in the state LISTEN.
        let listener = format!(":{:04X} 00000000:0000 0A", address.port());
        let table = format!("/proc/{}/net/tcp", redis.id());
        while !std::fs::read_to_string(&table).is_ok_and(|sockets| sockets.contains(&listener)) {
            if let Some(status) = redis.try_wait()? {
                return Err(format!("the broker ended: {status}").into());
            }
            std::thread::yield_now();
        }
        Ok(())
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

    fn add_workers(&mut self, mut primary: Running, count: usize) -> Outcome<()> {
        let mut lines = stdout(&mut primary)?;
        for _ in 0..count {
            let (address, id) = read_address(&mut lines)?;
            self.addresses.push(address);
            self.server_ids.push(id.ok_or("a worker has not printed its process id")?);
        }
        self.other_ids.push(primary.0.id());
        self.running.push(primary);
        Ok(())
    }

    /// Returns the address that the process prints, and the id of the process that listens there.
    fn wait_for(&mut self, mut process: Running) -> Outcome<(String, u32)> {
        let (address, id) = read_address(&mut stdout(&mut process)?)?;
        let id = id.unwrap_or(process.0.id());
        self.running.push(process);
        Ok((address, id))
    }
}

/// Describes the clients and the network of `many_clients` and `busy_rooms`.
pub(crate) fn print_conditions() {
    println!(
        "\nDefault clients begin with long-polling, and Redis has sticky sessions. In the column \"roomcast\", each request goes to a random \
         server, which forwards it. On a shared port, each request reaches any worker, which passes a WebSocket to its owner. Direct clients \
         begin with a WebSocket."
    );
    if *HAS_NAMESPACES {
        println!("\nNetwork: loopback, with packets of 1,500 bytes between the servers and to the broker.");
    } else {
        println!(
            "\nNetwork: loopback, with packets of 1,500 bytes only for roomcast. The bytes between servers are not counted: that needs user \
             namespaces, `ip` and `nft`."
        );
    }
}

fn spawn(command: &mut Command) -> Outcome<Running> {
    Ok(Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
}

fn stdout(process: &mut Running) -> Outcome<impl BufRead + use<>> {
    Ok(BufReader::new(process.0.stdout.take().ok_or("a process has no output")?))
}

/// Reads a server's address, and the id of its worker process if it has one.
fn read_address(lines: &mut impl BufRead) -> Outcome<(String, Option<u32>)> {
    let mut line = String::new();
    lines.read_line(&mut line)?;
    let mut words = line.split_whitespace();
    let address = words.next().ok_or("a server has ended during its start")?.to_owned();
    Ok((address, words.next().map(str::parse).transpose()?))
}
