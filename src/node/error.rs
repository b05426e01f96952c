//! Public error types.

use std::fmt;

pub use crate::base::event::DropReason;
pub use crate::base::ids::IdError;
use crate::base::redact::redact;
pub use crate::peers::LinkError;

/// Why a server failed to start. Nothing is left running, except after [`Refused`](Self::Refused).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is missing or invalid, or a file that it names cannot be used.
    #[error("{}", redact(.0))]
    Config(String),
    /// A name in the settings is invalid.
    #[error(transparent)]
    Id(#[from] IdError),
    /// The cluster secret is missing or invalid.
    #[error(transparent)]
    Secret(#[from] crate::quic::tls::SecretError),
    /// The server cannot listen on the UDP address.
    #[error(
        "cannot listen on {listen}/udp: {source}; expected an address of this machine and a free port, or for several servers a \
         range of ports, like 7946-7953, in ROOMCAST_LISTEN and ROOMCAST_SEEDS"
    )]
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

impl StartError {
    /// The error for a range of ports, whose last one has failed with `source`.
    pub(crate) fn of_range(range: &str, source: &std::io::Error) -> Self {
        let hint = if source.kind() == std::io::ErrorKind::AddrInUse { RANGE_IS_FULL } else { "" };
        Self::Config(format!("cannot listen on any of the ports {range}: {source}{hint}"))
    }

    /// Whether the cause can go away while the settings stay the same. In a reload, the old workers hold their ports for a while, and
    /// refuse a new secret.
    #[cfg(feature = "bridge")]
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::Bind { source, .. } => source.kind() == std::io::ErrorKind::AddrInUse,
            Self::Config(text) => text.ends_with(RANGE_IS_FULL),
            Self::Refused(_) | Self::System(_) => true,
            Self::Id(_) | Self::Secret(_) => false,
        }
    }
}

/// Ends the text of a [`StartError::Config`] for a range without a free port.
const RANGE_IS_FULL: &str = "; expected a range with two ports for each worker";

/// The same text as [`Display`](fmt::Display), because a `main` that returns the error prints it with `Debug`.
impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(all(test, feature = "bridge"))]
mod tests {
    use std::io::ErrorKind::{AddrInUse, AddrNotAvailable};

    use super::*;

    #[test]
    fn only_a_port_in_use_is_a_temporary_bind_error() {
        for (kind, is_temporary) in [(AddrInUse, true), (AddrNotAvailable, false)] {
            let single = StartError::Bind { listen: ([10, 0, 0, 1], 7946).into(), source: kind.into() };
            assert_eq!(single.is_temporary(), is_temporary);
            assert_eq!(StartError::of_range("10.0.0.1:7946-7947", &kind.into()).is_temporary(), is_temporary);
        }
    }
}
