//! The status of the whole cluster as data.

use serde::{Deserialize, Serialize};

/// The status of the whole cluster, as its servers report it. This is the answer to `GET /cluster`.
///
/// Times are on the clock of the server that was asked. Fields, states and kinds may be added at any time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterReport {
    /// The name of the cluster.
    pub cluster: String,
    /// The server that has asked the others.
    pub node: String,
    /// When the report was made, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
    /// True if `problems` is empty.
    pub healthy: bool,
    /// What is wrong, the most serious first.
    pub problems: Vec<Problem>,
    /// Every server that any of the answering servers knows, ordered by name.
    pub servers: Vec<ServerReport>,
}

/// Something that is wrong with the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    /// `unreachable`, `link_down`, `no_answer`, `seed`, `not_ready`, `losses`, `drops`, `backlog` or `memory`.
    pub kind: String,
    /// The servers concerned. For `link_down`, the first one has no link to the others.
    pub servers: Vec<String>,
    /// What is wrong, in a sentence.
    pub message: String,
    /// Since when, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
}

/// One server of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServerReport {
    /// The name of the server.
    pub id: String,
    /// The UDP address at which other servers dial it.
    pub address: String,
    /// | state | meaning |
    /// |---|---|
    /// | `ready`, `not_ready` | its own answer |
    /// | `starting`, `leaving` | it joins or leaves the cluster in order |
    /// | `too_old` | it is linked, but cannot answer: it is too old, or was built without the feature `status` |
    /// | `no_answer` | it is linked, but has not answered in time |
    /// | `unreachable` | no answering server hears from it, and it may still run |
    /// | `ended` | its process has ended, or the DNS no longer lists it |
    pub state: String,
    /// The version of roomcast, if it is known.
    pub version: Option<String>,
    /// Why no clients should be sent to it, if it has said so.
    pub why_not_ready: Option<String>,
    /// The server that has passed its answer on, because the direct link does not work.
    pub relayed_by: Option<String>,
    /// Its clients. Without an answer, this number and the next are the last ones from gossip, or 0.
    pub clients: u64,
    /// The rooms that have clients on it.
    pub rooms: u64,
    /// `None` if it has not answered.
    pub metrics: Option<ServerMetrics>,
    /// Its links that are not up. Empty if it has not answered: then see the entries of the other servers.
    pub links: Vec<BrokenLink>,
}

/// The figures that a server reports about itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerMetrics {
    /// How long it has been running.
    pub uptime_ms: u64,
    /// Its broadcasts a second, over the last 5 s.
    pub emits_per_second: f64,
    /// The messages of other servers and emitters that it has delivered a second, over the last 5 s.
    pub delivered_per_second: f64,
    /// Frames for other servers that are not sent or not acknowledged yet.
    pub backlog_frames: u64,
    /// The bytes of these frames, counted for each server.
    pub backlog_bytes: u64,
    /// The age of the oldest of these frames.
    pub backlog_age_ms: u64,
    /// Frames to and from other servers that were lost since its start.
    pub lost: u64,
    /// Messages since its start that were too large, could not be decoded, or did not fit into the buffer of a client or of Node.js.
    pub dropped: u64,
    /// The memory of messages for other servers.
    pub memory_bytes: u64,
    /// The upper limit of `memory_bytes`.
    pub memory_limit_bytes: u64,
    /// The resident memory of its process. `None` on systems other than Linux.
    pub resident_bytes: Option<u64>,
}

/// A link that is not up, as the server at one end sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BrokenLink {
    /// The server at the other end.
    pub peer: String,
    /// `connecting` for a new server, `silent` if nothing arrives over the link, `down`, or `unknown` if this server has not heard of the
    /// other one.
    pub state: String,
    /// Since when, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// Why the last dial has failed.
    pub error: Option<String>,
}
