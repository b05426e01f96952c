//! `cargo bench -p roomcast-testing --bench server_to_server`: server-to-server messages, with roomcast and with other systems.
//!
//! Each system has two processes, one that emits and one that receives, with the same loop around it (`cluster-tests/bench-worker`).
//! With `ROOMCAST_LOOPBACK=1` they run on loopback, even if a [`network`] could be created.

mod common;
mod network;

use std::path::Path;
use std::process::{Command, Stdio};

use common::{Case, Options, Outcome, Program, ROOMCAST, Running, System, broker, compare, output};
use network::{Host, Network};

/// Message sizes, in bytes.
const SIZES: [(&str, usize); 3] = [("256 bytes", 256), ("4 KiB", 4096), ("64 KiB", 65536)];
const SYSTEMS: [System; 6] = [
    ROOMCAST,
    System { id: "redis-tls", title: "Redis with TLS" },
    System { id: "nats-tls", title: "NATS with TLS" },
    System { id: "redis", title: "Redis" },
    System { id: "nats", title: "NATS" },
    System { id: "quinn", title: "raw QUIC" },
];
/// The end of the name of a broker that uses TLS.
const WITH_TLS: &str = "-tls";

const DEFAULT_SECONDS: f64 = 2.0;

fn main() -> Outcome<()> {
    let options = Options::parse(DEFAULT_SECONDS)?;
    let cases = SIZES.map(|(name, bytes)| Case {
        name: name.to_owned(),
        shared_table: Some("server to server"),
        program: Program::Worker,
        systems: SYSTEMS.to_vec(),
        on_request: Vec::new(),
        load: bytes,
    });
    let feature = |system: System| {
        Some(system.id.trim_end_matches(WITH_TLS)).filter(|system| !["roomcast", "quinn"].contains(system))
    };
    let network = match std::env::var_os("ROOMCAST_LOOPBACK").filter(|value| !value.is_empty()) {
        Some(_) => Network::Loopback("ROOMCAST_LOOPBACK is set".into()),
        None => Network::start(),
    };
    compare(&options, cases.into(), feature, |run| {
        let mut address = network.address(Host::Broker)?;
        let tls = run.system.id.ends_with(WITH_TLS).then(|| Path::new(env!("CARGO_TARGET_TMPDIR")));
        let system = run.system.id.trim_end_matches(WITH_TLS);
        if let Some(folder) = tls {
            output(Command::new(run.worker).args(["certificate", &address.ip().to_string()]).arg(folder))?;
        }
        let broker = broker(system, address, tls, |program| network.command(Host::Broker, program))?;
        if broker.is_none() {
            address = network.address(Host::Emitter)?;
        }
        let start = |host, role: &str| {
            let mut command = network.command(host, run.program);
            command.args([role, system, &address.to_string()]);
            command.envs(tls.map(|folder| ("BROKER_CERTIFICATE", folder.join("certificate.pem"))));
            command
        };
        let _receiver = Running(start(Host::Receiver, "receive").stdout(Stdio::null()).spawn()?);
        output(start(Host::Emitter, "emit").args([run.load.to_string(), options.seconds.to_string()]))
    })?;
    println!(
        "\nNetwork: {network}. roomcast and raw QUIC always use TLS. Round trips are at 1,000 messages/s."
    );
    Ok(())
}
