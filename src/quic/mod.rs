//! The transport: UDP socket, QUIC endpoint, mutual TLS and wire format. Every byte between servers passes through here.

mod coalesce;
mod congestion;
pub(crate) mod dial_pacing;
pub(crate) mod driver;
pub(crate) mod endpoint;
#[cfg(test)]
pub(crate) mod fake_network;
mod layer;
pub(crate) mod mtu;
mod offload;
pub(crate) mod own_address;
mod release;
pub(crate) mod send_hooks;
pub(crate) mod stream;
pub(crate) mod tls;
pub(crate) mod trunk;
pub(crate) mod window;
pub(crate) mod wire;
