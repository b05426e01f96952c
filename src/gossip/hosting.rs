//! What runs a server, which decides what the answers for its seeds prove (pure).
//!
//! | | machine | container | pod |
//! |---|---|---|---|
//! | A new server waits until its seeds list it | no | yes | yes |
//! | An answer can be partial | yes | yes | no |
//! | A complete answer without a server proves its end | yes | no | yes |
//! | Handshakes are refused until the server is ready | no | yes | no: the readiness probe keeps clients away |

/// The kind of host of a server. An emitter is never listed, so it counts as a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Hosting {
    /// The address outlives the server.
    #[default]
    Machine,
    /// `ROOMCAST_CONTAINER`: the address ends with the server, and the seeds may list it late.
    Container,
    /// `POD_IP`: the seeds are a headless Service.
    Pod,
}

impl Hosting {
    /// Whether the seeds should list the server itself, sooner or later.
    pub(crate) fn is_listed(self) -> bool {
        self != Self::Machine
    }

    /// Whether each answer has all records, and the name lists every server.
    pub(crate) fn is_exhaustive(self) -> bool {
        self == Self::Pod
    }

    /// Whether a server has ended once the seeds have dropped it. Docker Swarm lists only its own side of a partition.
    pub(crate) fn proves_ends(self) -> bool {
        self != Self::Container
    }
}
