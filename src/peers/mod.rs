//! Connections to other servers. Each incarnation of another server is a [`Peer`](peer::Peer), with a frame queue and at most one link.
//!
//! The queue belongs to the peer, not to the link: unacknowledged frames are retransmitted after a reconnect. A queued frame arrives once
//! and in order, or is reported as part of a gap.

pub(crate) mod actor;
pub(crate) mod close;
pub(crate) mod config;
pub(crate) mod connection;
mod frame_reader;
pub(crate) mod handshake;
pub(crate) mod inbox;
pub(crate) mod link;
pub(crate) mod liveness;
pub(crate) mod outbox;
pub(crate) mod peer;
pub(crate) mod reorder;
pub(crate) mod tiebreak;

use std::time::Duration;

use crate::base::ids::{Incarnation, NodeId};
use crate::quic::wire::FrameError;
use crate::quic::wire::extensions::OLDEST_PEER;

/// Why a link could not be established, or has ended. If the other server is still a member, this server dials it again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LinkError {
    /// No server responds at the address, or the connection broke.
    #[error("connection lost: {0}")]
    Lost(String),
    /// The port is closed: the host rejects packets to it, because no process listens there.
    #[doc(alias = "port closed")]
    #[error("nobody listens at the port")]
    Deserted,
    /// The name of a seed cannot be resolved.
    #[error("cannot look up the name: {0}")]
    Unresolved(String),
    /// One of the two servers rejected the certificate of the other.
    #[error("{0}")]
    Tls(String),
    /// The other server uses a different protocol version.
    #[error(
        "the other server speaks protocol {theirs}, this one {ours}: run the same version of roomcast on both"
    )]
    Protocol {
        /// The version of this server.
        ours: u16,
        /// The version of the other server.
        theirs: u16,
    },
    /// The other server is in another cluster.
    #[error(
        "the other server is in the cluster {theirs:?}, this one in {ours:?}: give both the same cluster name. If one process \
         runs both clusters, give ROOMCAST_LISTEN and ROOMCAST_SEEDS a range of ports, and list both in ROOMCAST_ALL_CLUSTERS"
    )]
    Cluster {
        /// The cluster name of this server.
        ours: String,
        /// The cluster name of the other server.
        theirs: String,
    },
    /// This server dialled its own address.
    #[doc(alias = "dialled itself")]
    #[error("that address is this server itself")]
    Own,
    /// The other process is an older incarnation of a server. This server knows a newer one.
    #[error(
        "a newer process uses the server id {id} (incarnation {known}, this one is {got}): if both are running, give each its own id"
    )]
    Stale {
        /// The id of the server.
        id: NodeId,
        /// The incarnation that was rejected.
        got: Incarnation,
        /// The incarnation that is known.
        known: Incarnation,
    },
    /// The other server knows a newer incarnation of this server, because another process uses the same id.
    #[error("the cluster knows a newer incarnation of this server ({newer})")]
    Replaced {
        /// The incarnation of the other process.
        newer: Incarnation,
    },
    /// The other server has the same id as this server, and is newer.
    #[error("the server id {0} is in use by this server, too: give each server its own id")]
    Taken(NodeId),
    /// Another link to the same server incarnation is kept instead.
    #[error("another link to the same server is kept")]
    Duplicate,
    /// The other server violated the protocol or a limit.
    #[error("protocol violation: {0}")]
    Violation(String),
    /// The other server could not decode a frame from this server, or the frame exceeded a limit.
    #[error("the other server rejected a frame: {0}")]
    Rejected(String),
    /// Nothing arrived on the link for this long.
    #[doc(alias = "heartbeat timeout")]
    #[error("no heartbeat for {} ms", .0.as_millis())]
    Silent(Duration),
    /// This server has reached its limit of emitters.
    #[error("{limit} emitters are linked to this server, which is the limit")]
    TooManyEmitters {
        /// [`LinkConfig::max_emitters`](crate::node::config::LinkConfig::max_emitters).
        limit: usize,
    },
    /// The other server left the cluster.
    #[error("the other server left")]
    Left,
    /// This server is stopping.
    #[error("this server is stopping")]
    Stopping,
    /// The other server closed the link for this reason.
    #[error("closed by the other server: {0}")]
    Closed(String),
    /// The other server is in another cluster on the same range of ports, and its process or this one runs both clusters.
    #[error("the port belongs to another cluster of this application")]
    Neighbour,
    /// The other server or emitter runs a release that this one cannot link to.
    #[error(
        "this peer runs roomcast {version}, but {OLDEST_PEER} or newer is required: update it to {OLDEST_PEER} first"
    )]
    TooOld {
        /// Its version.
        version: String,
    },
}

impl LinkError {
    /// Whether this error also occurs with a correct configuration, for example when servers start and stop.
    pub(crate) fn is_expected(&self) -> bool {
        matches!(
            self,
            Self::Own
                | Self::Duplicate
                | Self::Lost(_)
                | Self::Deserted
                | Self::Stopping
                | Self::Left
                | Self::Neighbour
        )
    }

    /// The error for a refusal without a specific kind. Only its text shows that the other server is in another cluster.
    pub(crate) fn refused(text: &str) -> Self {
        match text.split('"').collect::<Vec<_>>()[..] {
            ["the other server is in the cluster ", ours, ", this one in ", theirs, _] => {
                Self::Cluster { ours: ours.to_owned(), theirs: theirs.to_owned() }
            }
            _ => Self::closed(text),
        }
    }

    /// The error for a link that the other server closed. If the reason already begins with this error's text, that prefix is removed.
    pub(crate) fn closed(reason: &str) -> Self {
        let reason = reason.trim_start_matches("closed by the other server: ");
        Self::Closed(if reason.is_empty() { "no reason given" } else { reason }.to_owned())
    }
}

impl From<FrameError> for LinkError {
    fn from(error: FrameError) -> Self {
        Self::Violation(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_by_another_cluster_names_both() {
        let error =
            |ours: &str, theirs: &str| LinkError::Cluster { ours: ours.into(), theirs: theirs.into() };
        assert_eq!(LinkError::refused(&error("a", "b").to_string()), error("b", "a"));
        assert_eq!(LinkError::refused("full"), LinkError::Closed("full".into()));
    }
}
