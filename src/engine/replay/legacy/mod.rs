//! Code that exists only for the clients, servers and emitters of older releases.

mod client;
mod fallbacks;
pub(super) mod server;
