//! `cargo bench -p roomcast-testing --bench server_to_server`: server-to-server messages, with roomcast and with other systems.
//!
//! Each system has two processes, one that emits and one that receives, with the same loop around it (`cluster-tests/bench-worker`).
//! With `ROOMCAST_LOOPBACK=1` they run on loopback, even if a [`network`] could be created.

mod common;
mod network;

use std::path::Path;
use std::process::{Command, Stdio};

use common::{Comparison, Outcome, Running, broker, output};
use network::{Host, Network};

/// Message sizes, in bytes.
const SIZES: [usize; 3] = [256, 4096, 65536];
/// The end of the name of a broker that uses TLS.
const WITH_TLS: &str = "-tls";

fn main() -> Outcome<()> {
    let comparison = Comparison {
        systems: &["roomcast", "quinn", "redis-tls", "nats-tls", "redis", "nats", "zenoh"],
        cases: SIZES.iter().map(|bytes| format!("{bytes} bytes")).collect(),
        feature: |system| {
            Some(system.trim_end_matches(WITH_TLS)).filter(|system| !["roomcast", "quinn"].contains(system))
        },
        seconds: 2.0,
    };
    let network = match std::env::var_os("ROOMCAST_LOOPBACK") {
        Some(_) => Network::Loopback("ROOMCAST_LOOPBACK is set".into()),
        None => Network::start(),
    };
    comparison.run(|worker, system, case, seconds| {
        let mut address = network.address(Host::Broker)?;
        let tls = system.ends_with(WITH_TLS).then(|| Path::new(env!("CARGO_TARGET_TMPDIR")));
        let system = system.trim_end_matches(WITH_TLS);
        if let Some(folder) = tls {
            output(Command::new(worker).args(["certificate", &address.ip().to_string()]).arg(folder))?;
        }
        let broker = broker(system, address, tls, |program| network.command(Host::Broker, program))?;
        if broker.is_none() {
            address = network.address(Host::Emitter)?;
        }
        let start = |host, role: &str| {
            let mut command = network.command(host, worker);
            command.args([role, system, &address.to_string()]);
            command.envs(tls.map(|folder| ("BROKER_CERTIFICATE", folder.join("certificate.pem"))));
            command
        };
        let _receiver = Running(start(Host::Receiver, "receive").stdout(Stdio::null()).spawn()?);
        output(start(Host::Emitter, "emit").args([SIZES[case].to_string(), seconds.to_string()]))
    })?;
    println!("\nNetwork: {network}. roomcast and quinn, which is raw QUIC, always use TLS.");
    Ok(())
}
