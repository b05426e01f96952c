//! The Redis client of all benchmarks.

use std::net::SocketAddr;

use redis::io::tcp::TcpSettings;
use redis::{Client, IntoConnectionInfo, RedisResult};

/// A client without Nagle's algorithm, which the crate leaves on by default and which would delay small messages.
pub(crate) fn open(address: SocketAddr, protocol: &str) -> RedisResult<Client> {
    let info = format!("redis://{address}?protocol={protocol}").into_connection_info()?;
    Client::open(info.set_tcp_settings(TcpSettings::default().set_nodelay(true)))
}
