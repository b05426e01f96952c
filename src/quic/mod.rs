//! The UDP socket, the QUIC endpoint, and mutual TLS: every byte between servers goes through here.

mod coalesce;
pub(crate) mod driver;
pub(crate) mod endpoint;
pub(crate) mod mtu;
pub(crate) mod own_address;
pub(crate) mod stream;
pub(crate) mod tls;
pub(crate) mod wire;
