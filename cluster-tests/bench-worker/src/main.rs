//! The worker processes of the benchmarks `server_to_server`, `clients`, `many_clients` and `busy_rooms`, which build and start this program.
//!
//! `bench-worker emit SYSTEM ADDRESS BYTES SECONDS` sends messages to `bench-worker receive SYSTEM ADDRESS`. `ADDRESS` is the
//! broker's or the emitter's listen address. `bench-worker serve SYSTEM NAME ADDRESS` is a Socket.IO server, and
//! a further argument `busy-rooms` or `features` selects that benchmark's server.
//! `bench-worker clients PLAN`, `many-clients PLAN` or `busy-rooms PLAN` runs all clients, for servers in any language.
//! `bench-worker soak-server` is the Rust server of `just bench soak`. `bench-worker relay SERVER` is a TCP proxy in front of a server.
//! `bench-worker certificate IP FOLDER` prepares TLS for a broker. Results are printed as lines: name, tab, value.

#[cfg(feature = "clients")]
mod balancer;
#[cfg(feature = "clients")]
mod busy_rooms;
#[cfg(feature = "clients")]
mod busy_server;
mod certificate;
#[cfg(feature = "clients")]
mod client;
#[cfg(feature = "clients")]
mod clients;
#[cfg(feature = "clients")]
mod features_server;
#[cfg(feature = "clients")]
mod many_clients;
mod measure;
mod message;
mod payload;
#[cfg(feature = "clients")]
mod processes;
#[cfg(feature = "redis")]
mod redis_client;
#[cfg(feature = "clients")]
mod relay;
#[cfg(feature = "clients")]
mod serve;
mod server_to_server;
#[cfg(feature = "clients")]
mod soak_server;
#[cfg(feature = "clients")]
mod tally;
mod wires;

use std::time::Duration;

/// A fatal error.
pub(crate) type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The timeout for operations that should complete almost immediately.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    if let Err(error) = run(&words) {
        eprintln!("bench-worker {}: {error}", words.join(" "));
        std::process::exit(1);
    }
    // Background tasks of the measured system must not affect the exit.
    std::process::exit(0);
}

fn run(words: &[&str]) -> Outcome<()> {
    // Otherwise timers fire up to 50 microseconds late.
    #[cfg(target_os = "linux")]
    rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1))?;
    // On one thread, the clients take the least CPU time from the servers.
    #[cfg(feature = "clients")]
    match words {
        ["busy-rooms", plan] => return busy_rooms::run(&serde_json::from_str(plan)?),
        ["clients", plan] => return clients::run(&serde_json::from_str(plan)?),
        ["many-clients", plan] => return many_clients::run(&serde_json::from_str(plan)?),
        _ => {}
    }
    // Sending and measuring run on the main thread, everything else on two others. A relay is cheapest with one thread.
    // That is also tokio's default for a server on one core.
    let workers = if matches!(words, ["relay", ..] | ["serve", .., "busy-rooms"]) { 1 } else { 2 };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build()?;
    runtime.block_on(async {
        match words {
            [role @ ("emit" | "receive"), system, address, plan @ ..] => {
                server_to_server::run(role, system, address.parse()?, plan).await
            }
            ["certificate", ip, folder] => certificate::write(ip.parse()?, folder.as_ref()),
            #[cfg(feature = "clients")]
            ["serve", system, name, address] => serve::run(system, name, address.parse()?).await,
            #[cfg(feature = "clients")]
            ["serve", system, name, address, "busy-rooms"] => {
                busy_server::run(system, name, address.parse()?).await
            }
            #[cfg(feature = "clients")]
            ["serve", system, name, address, "features"] => {
                features_server::run(system, name, address.parse()?).await
            }
            #[cfg(feature = "clients")]
            ["soak-server"] => soak_server::run().await,
            #[cfg(feature = "clients")]
            ["relay", server] => relay::run(server).await,
            _ => Err("unknown arguments: this program is started by the benches".into()),
        }
    })
}

/// Prints a result.
pub(crate) fn print(name: &str, value: f64) {
    println!("{name}\t{value}");
}
