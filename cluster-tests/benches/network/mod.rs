//! The network of the bench `server_to_server`: three hosts on a bridge with an MTU of 1,500 bytes, or else loopback.
//!
//! Loopback carries 64 KiB packets, which no real cluster network does, and which favour QUIC.

use std::ffi::OsStr;
use std::fmt;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use crate::common::{Outcome, Running, free};

/// Runs in new namespaces, which are removed when its input closes, so nothing is left behind however the benchmark exits.
const SETUP: &str = r#"
PATH="$PATH:/usr/sbin:/sbin"
mount -t tmpfs none /run
ip link add switch type bridge
ip link set switch up
for host in 1 2 3; do
    ip netns add $host
    ip link add to-$host mtu 1500 type veth peer name eth0 mtu 1500 netns $host
    ip link set to-$host master switch up
    ip -n $host address add 10.0.0.$host/24 dev eth0
    ip -n $host link set eth0 up
    ip -n $host link set lo up
done
# With TLS, Redis disconnects a subscriber if it has to repeat a write. This buffer holds all that is in flight.
ip netns exec 3 sh -c 'echo 4096 8388608 8388608 >/proc/sys/net/ipv4/tcp_wmem'
echo ready
exec cat
"#;

#[derive(Clone, Copy)]
pub(crate) enum Host {
    Emitter = 1,
    Receiver = 2,
    Broker = 3,
}

pub(crate) enum Network {
    /// The process that holds the namespaces.
    Namespaces(Running),
    /// Holds the reason for the fallback.
    Loopback(String),
}

impl Network {
    /// Creates the namespaces if the OS allows it.
    pub(crate) fn start() -> Self {
        Self::namespaces().unwrap_or_else(|error| {
            Self::Loopback(format!("network namespaces cannot be made here: {error}"))
        })
    }

    fn namespaces() -> Outcome<Self> {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net", "--mount", "sh", "-ec", SETUP]);
        let mut holder = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(holder.0.stdout.take().ok_or("it has no output")?).read_line(&mut line)?;
        if line == "ready\n" {
            Ok(Self::Namespaces(holder))
        } else {
            Err("`unshare` or `ip` has failed".into())
        }
    }

    /// A free address of a host.
    pub(crate) fn address(&self, host: Host) -> Outcome<SocketAddr> {
        let free = free()?;
        Ok(match self {
            Self::Namespaces(_) => ([10, 0, 0, host as u8], free.port()).into(),
            Self::Loopback(_) => free,
        })
    }

    /// A command that runs a program on a host, in the same process.
    pub(crate) fn command(&self, host: Host, program: impl AsRef<OsStr>) -> Command {
        let Self::Namespaces(holder) = self else { return Command::new(program) };
        let mut command = Command::new("nsenter");
        command.args([
            "--user",
            "--net",
            "--mount",
            "--preserve-credentials",
            "--wd",
            "--target",
            &holder.0.id().to_string(),
        ]);
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        command.env("PATH", path).args(["ip", "netns", "exec", &(host as u8).to_string()]).arg(program);
        command
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespaces(_) => {
                f.write_str("MTU 1,500, with each process and the broker in a network namespace of its own")
            }
            Self::Loopback(reason) => {
                write!(f, "loopback, whose large packets no real network has, because {reason}")
            }
        }
    }
}
