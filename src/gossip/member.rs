//! The public view of cluster members.

use std::net::SocketAddr;
use std::time::Duration;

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

/// Failure detection timeouts for cluster members.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MembershipConfig {
    /// How long a dead member stays in the list and is still dialled. Default is 60 s.
    pub dead_linger: Duration,
    /// How long a member without a link stays suspect before it is declared dead, if gossip never reported it alive. If gossip has seen its
    /// heartbeat and the heartbeat stops advancing, it is declared dead after four gossip intervals. Default is 10 s.
    pub unheard: Duration,
    /// How long a member that gossip reports alive may lack a link before it becomes unreachable. Default is 3 s.
    pub unreachable: Duration,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            dead_linger: Duration::from_secs(60),
            unheard: Duration::from_secs(10),
            unreachable: Duration::from_secs(3),
        }
    }
}

/// The same in milliseconds, as the member table counts time.
#[derive(Clone, Debug)]
pub(crate) struct MemberTimeouts {
    pub(crate) dead_linger_ms: u64,
    pub(crate) unheard_ms: u64,
    pub(crate) unreachable_ms: u64,
}

impl MembershipConfig {
    pub(crate) fn timeouts(&self) -> MemberTimeouts {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        MemberTimeouts {
            dead_linger_ms: ms(self.dead_linger),
            unheard_ms: ms(self.unheard),
            unreachable_ms: ms(self.unreachable),
        }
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
