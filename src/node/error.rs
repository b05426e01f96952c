//! Public error types.

use std::fmt;

pub use crate::base::event::DropReason;
pub use crate::base::ids::IdError;
pub use crate::peers::LinkError;

/// Why a server failed to start. Nothing is left running, except after [`Refused`](Self::Refused).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is missing or invalid, or a file that it names cannot be used.
    #[error("{0}")]
    Config(String),
    /// A name in the settings is invalid.
    #[error(transparent)]
    Id(#[from] IdError),
    /// The cluster secret is missing or invalid.
    #[error(transparent)]
    Secret(#[from] crate::quic::tls::SecretError),
    /// The server cannot listen on the UDP address.
    #[error("cannot listen on {listen}/udp: {source}; expected an address of this machine and a free port")]
    Bind {
        /// The address.
        listen: std::net::SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The seed servers refuse this server, or it refuses them. Or they cannot dial it, because it advertises a loopback address and is on
    /// another machine. This server keeps running, but is not ready.
    #[error("cannot join the cluster: {0}")]
    Refused(String),
    /// The operating system could not start a thread, or could not set up the UDP socket for QUIC.
    #[error("I/O error during startup: {0}")]
    System(#[from] std::io::Error),
}

/// The same text as [`Display`](fmt::Display), because a `main` that returns the error prints it with `Debug`.
impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
