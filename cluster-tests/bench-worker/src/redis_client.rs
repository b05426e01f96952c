//! The Redis client of all benchmarks.

use std::net::SocketAddr;

use redis::io::tcp::TcpSettings;
use redis::{Client, IntoConnectionInfo, RedisResult, TlsCertificates};

/// A client without Nagle's algorithm, which the crate leaves on by default and which would delay small messages.
pub(crate) fn open(address: SocketAddr, protocol: &str) -> RedisResult<Client> {
    let root_cert = crate::certificate::trusted().map(std::fs::read).transpose()?;
    let scheme = if root_cert.is_some() { "rediss" } else { "redis" };
    let info = format!("{scheme}://{address}?protocol={protocol}").into_connection_info()?;
    let info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    if root_cert.is_some() {
        Client::build_with_tls(info, TlsCertificates { client_tls: None, root_cert })
    } else {
        Client::open(info)
    }
}
