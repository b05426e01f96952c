//! `ROOMCAST_APP_PROBE`: holds a new server's readiness back until a port of its application accepts connections, or a path there succeeds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Startup;
use crate::node::Node;

const PAUSE: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AppProbe {
    /// The server does not wait for its application.
    None,
    Port {
        port: u16,
        path: Option<String>,
    },
}

impl AppProbe {
    pub(crate) const EXPECTED: &str =
        "a TCP port like 3000, a port and an HTTP path like 3000/healthz, or none";

    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text.eq_ignore_ascii_case("none") {
            return Some(Self::None);
        }
        let (port, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let port = port.parse::<NonZeroU16>().ok()?.get();
        let is_valid = path.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Self::Port { port, path: (!path.is_empty()).then(|| path.to_owned()) })
    }

    /// Probes until the first success.
    pub(crate) fn start(self, node: &Node) {
        let application = Arc::clone(&node.inner.application);
        let Self::Port { port, path } = self else { return application.ignore_listeners() };
        let name = format!("ROOMCAST_APP_PROBE={port}{}", path.as_deref().unwrap_or_default());
        let failing = move |error: &str| {
            Startup::Probing(format!("its application does not accept clients yet ({name}: {error})"))
        };
        *application.startup.lock() = failing("no response yet");
        let ips = [node.advertise_addr().ip(), Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        node.run_until_stopped(async move {
            while let Err(error) = probe(ips, port, path.as_deref()).await {
                *application.startup.lock() = failing(&error.to_string());
                sleep(PAUSE).await;
            }
            *application.startup.lock() = Startup::Listening;
        });
    }
}

async fn probe(ips: [IpAddr; 3], port: u16, path: Option<&str>) -> io::Result<()> {
    for addr in ips.map(|ip| SocketAddr::new(ip, port)) {
        let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await else { continue };
        // Linux can connect a socket to itself, and an advertised address behind a router may lead to another server.
        let local = stream.local_addr()?;
        if local != addr && (local.ip() == addr.ip() || addr.ip().is_loopback()) {
            let Some(path) = path else { return Ok(()) };
            return timeout(RESPONSE_TIMEOUT, get(stream, addr, path)).await?;
        }
    }
    Err(io::Error::other("nothing listens"))
}

/// Succeeds for a status from 200 to 399, as a Kubernetes probe does.
async fn get(mut stream: TcpStream, addr: SocketAddr, path: &str) -> io::Result<()> {
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").as_bytes())
        .await?;
    let mut line = *b"HTTP/1.1 200";
    stream.read_exact(&mut line).await?;
    let is_success = line.starts_with(b"HTTP/") && matches!(line, [.., b'2' | b'3', _, _]);
    if is_success { Ok(()) } else { Err(io::Error::other(line.escape_ascii().to_string())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_is_a_port_with_an_optional_path() {
        let port = |path: Option<&str>| Some(AppProbe::Port { port: 80, path: path.map(str::to_owned) });
        assert_eq!(
            ["80", "80/a?b", "none"].map(AppProbe::parse),
            [port(None), port(Some("/a?b")), Some(AppProbe::None)]
        );
        for text in ["0", "http", "/a", "70000", "80/a b", "80/a\r\nb"] {
            assert_eq!(AppProbe::parse(text), None, "{text}");
        }
    }
}
