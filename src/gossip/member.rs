//! The public view of cluster members.

use std::net::SocketAddr;

use crate::base::event::MemberState;
use crate::base::ids::{Incarnation, NodeId};

/// A member of the cluster: one incarnation of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The id of the server. No two listed members share one.
    pub id: NodeId,
    /// The server's incarnation, which identifies one lifetime of its process.
    pub incarnation: Incarnation,
    /// The address at which the server is dialled. It comes from the server itself while its link is up, else from gossip.
    pub addr: SocketAddr,
    /// Whether the member is live, suspect, dead and so on.
    pub state: MemberState,
    /// Whether the link to the member is up.
    pub linked: bool,
    /// When `state` last changed, in milliseconds since this server started. Time in which this process was stalled does not count.
    pub since_ms: u64,
    /// How many clients and rooms the server has.
    pub facts: Facts,
    /// Only for this server itself: a newer process that uses the same id, while one is known.
    pub conflict: Option<Conflict>,
}

/// A newer process that uses the id of this server. The cluster accepts the newer one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflict {
    /// The incarnation of the other process.
    pub incarnation: Incarnation,
    /// The address of the other process. `None` if it is only known from a server that refused this one, because a refusal names no
    /// address.
    pub addr: Option<SocketAddr>,
}

impl Conflict {
    /// Explains the conflict and its remedy to an operator. `own` is this process's incarnation, and `id` the server id.
    pub fn reason(&self, id: &NodeId, own: Incarnation) -> String {
        let newer = self.incarnation;
        let location = self.addr.map(|addr| format!(" at {addr}")).unwrap_or_default();
        format!(
            "another process uses the server id {id} and is newer (incarnation {newer}{location}, this one is {own}): the \
             cluster accepts the newer process; stop one of the two, or give each server its own id; once the other process has \
             terminated, this one rejoins automatically within two minutes"
        )
    }
}

/// Membership timeouts in milliseconds. Applications set [`MembershipConfig`](crate::config::MembershipConfig) instead.
#[derive(Clone, Debug)]
pub struct MembersConfig {
    /// See [`MembershipConfig::dead_linger`](crate::config::MembershipConfig::dead_linger). Default is 60,000.
    pub dead_linger_ms: u64,
    /// See [`MembershipConfig::unheard`](crate::config::MembershipConfig::unheard). Default is 10,000.
    pub unheard_ms: u64,
    /// See [`MembershipConfig::unreachable`](crate::config::MembershipConfig::unreachable). Default is 3,000.
    pub unreachable_ms: u64,
}

impl Default for MembersConfig {
    fn default() -> Self {
        Self { dead_linger_ms: 60_000, unheard_ms: 10_000, unreachable_ms: 3_000 }
    }
}

/// Node statistics that each server gossips to the others, for their status pages.
#[doc(alias = "statistics")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Facts {
    /// The number of clients on the server.
    pub clients: u64,
    /// The number of rooms with clients on the server.
    pub rooms: u64,
}
