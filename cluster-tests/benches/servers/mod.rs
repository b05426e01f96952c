//! Starts the Socket.IO servers and the broker of the benches `clients` and `many_clients`.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::{Outcome, Running, broker};

/// Starts the broker of a system, if it has one, and waits until it listens.
pub(crate) fn listening_broker(system: &str, address: SocketAddr) -> Outcome<Option<Running>> {
    let mut broker = broker(system, address, None, |program| Command::new(program))?;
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

/// Starts a process whose first output is its listen address.
pub(crate) fn start(program: &Path, args: &[&str]) -> Outcome<(Running, String)> {
    let mut process =
        Running(Command::new(program).args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(process.0.stdout.take().ok_or("a process has no output")?).read_line(&mut line)?;
    Ok((process, line.trim().to_owned()))
}
