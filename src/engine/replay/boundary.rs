//! What the [`ReplayState`](super::ReplayState) is told about the server, and what it asks for (pure).

use std::time::Duration;

use ring::hmac;

use super::clock::Stamp;
use super::ledger::{Observation, PossibleLoss};
use crate::base::domain::ReplicationMode;
use crate::base::ids::{InstanceId, NodeId, RoomKey};
use crate::peers::liveness::Liveness;
use crate::peers::peer::LinkState;
use crate::quic::wire::extensions::Extensions;

#[derive(Default)]
pub(crate) struct Settings {
    /// [`MissedConfig::time`](super::MissedConfig::time).
    pub(crate) retention: Duration,
    /// The keys for tickets. `None` until the server starts.
    pub(crate) keys: Option<Vec<hmac::Key>>,
    /// See [`mark_keys`](super::session::ticket::mark_keys).
    pub(crate) mark_keys: Vec<hmac::Key>,
    pub(crate) resume_window: Duration,
    /// See [`VERDICT_MS`](super::backfill::rounds::VERDICT_MS).
    pub(crate) verdict_ms: u64,
}

/// The [clock of the server](crate::base::clock) when the lock was taken.
#[derive(Default, Clone, Copy)]
pub(crate) struct Time {
    /// Monotonic time, for stamps.
    pub(crate) us: u64,
    /// Active time, for timeouts.
    pub(crate) ms: u64,
}

/// A snapshot of a [`Peer`](crate::peers::peer::Peer).
pub(crate) struct PeerView<'a> {
    pub(crate) id: InstanceId,
    pub(crate) name: &'a NodeId,
    /// By its wall clock, which no stamp of it precedes.
    pub(crate) started: Stamp,
    /// `None` before its first link.
    pub(crate) extensions: Option<&'a Extensions>,
    pub(crate) state: LinkState,
    pub(crate) liveness: Liveness,
    /// When its link came up, if it has one.
    pub(crate) link_ms: Option<u64>,
    /// Since when broadcasts are queued for it.
    pub(crate) added_us: u64,
    /// How long it had run by then, according to the two wall clocks. Stamps would not do, because they stay ahead after a jump.
    pub(crate) age_when_added_us: u64,
    pub(crate) observation: Observation,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// The driver has work sooner than it expects.
    Wake,
    /// Have the messages of a room routed here, although it may have no member.
    Subscribe(RoomKey),
    Unsubscribe(RoomKey),
    /// Tell each peer's [`Liveness`](crate::peers::liveness::Liveness) whether the ledger counts it as crashed.
    ReportCrashes,
    /// Tell flushes, the status and the other servers of this server's new mode.
    Mode(ReplicationMode),
    /// Log why clients are told "incomplete", and list it in the cluster report. `age_us` is that of the loss's stamp.
    Explain {
        loss: PossibleLoss,
        age_us: u64,
        is_warning: bool,
    },
    /// Warn that rounds have given up on a server whose link is up.
    Lagging(InstanceId),
}

impl PeerView<'_> {
    pub(crate) fn is_linked(&self) -> bool {
        self.link_ms.is_some()
    }
}
