//! The cluster status report, as serializable data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The status of the whole cluster, as its servers report it. This is the response to `GET /cluster`.
///
/// Times are on the queried server's clock. Fields, states and kinds may be added at any time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterReport {
    /// The name of the cluster.
    pub cluster: String,
    /// The server that ran the survey.
    pub node: String,
    /// When the report was made, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
    /// True if `problems` is empty.
    pub healthy: bool,
    /// The problems, most serious first.
    pub problems: Vec<Problem>,
    /// Every server known to any responding server, sorted by name.
    pub servers: Vec<ServerReport>,
    /// The servers that have crashed in the last 10 minutes, and that no other one has replaced, sorted. `servers` may no longer list them.
    pub missing: Vec<String>,
    /// What happened to servers in the last 10 minutes, the newest first.
    pub incidents: Vec<Incident>,
    /// Why replays could be incomplete in the last 10 minutes, the newest first.
    pub incomplete_causes: Vec<IncompleteCause>,
    /// The sum over the responding servers. A lost message counts once, also if its sender and its receiver both report it. A server's
    /// share leaves the sum when the server ends.
    pub outcomes: Outcomes,
    /// The servers that have not ended, by failure domain.
    pub domains: Vec<DomainReport>,
    /// Sentences about risks that are not problems, such as all servers sharing one failure domain, and about rebalancing.
    pub notes: Vec<String>,
    /// The report in a few sentences.
    pub assessment: Option<Assessment>,
}

/// What has failed, whether clients are affected, and what there is to do. The sentences are for people, and their wording may change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Assessment {
    /// The main failure, such as "Domain node-c is unreachable (2 servers, about 8 clients)".
    pub headline: String,
    /// The most serious problems, and the incidents of the last 10 minutes.
    pub failures: Vec<String>,
    /// The known effects on clients, and the clients that the report cannot speak for.
    pub clients: Vec<String>,
    /// The next steps for the operator.
    pub actions: Vec<String>,
    /// The part of [`Outcomes::lost`] that was queued for servers that have ended or are unreachable. Senders with the problem
    /// `link_down` add nothing to it.
    pub queued_for_absent: u64,
}

/// A failure domain and its servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DomainReport {
    /// The name of the domain, or the IP address of servers that name none.
    pub name: String,
    /// The ids of its servers, sorted.
    pub servers: Vec<String>,
}

/// A past event that concerns one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Incident {
    /// `crashed`, `stopped` (by its application, without a drain), `restarted` or `refused`.
    pub kind: String,
    /// The name of the server. For `refused`, its address.
    pub server: String,
    /// A one-sentence description.
    pub message: String,
    /// When it happened, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
}

/// An event after which clients with replay can get the verdict `lost` or `unkept`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IncompleteCause {
    /// For example `second_end` or `silent`. `message` explains it.
    pub kind: String,
    /// The servers or emitters involved. One that no responding server remembers appears as `#` and a hash.
    pub servers: Vec<String>,
    /// The servers that have noticed the event, sorted.
    pub reported_by: Vec<String>,
    /// A one-sentence description.
    pub message: String,
    /// When it was last noticed, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
    /// Only messages up to this time can be missing.
    pub until_unix_ms: u64,
}

/// What became of messages since a server's start. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Outcomes {
    /// Messages that were lost between servers. Clients with replay may have received them later.
    pub lost: u64,
    /// See [`ServerMetrics::dropped`].
    pub dropped: u64,
    /// The number of replays with each verdict that has occurred: `complete`, or the reason.
    pub replays: BTreeMap<String, u64>,
    /// When the last message was lost.
    pub last_lost_unix_ms: Option<u64>,
    /// When the last message was dropped.
    pub last_dropped_unix_ms: Option<u64>,
    /// When a client was last told that its replay is incomplete.
    pub last_incomplete_unix_ms: Option<u64>,
}

/// Something that is wrong with the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    /// `fenced`, `crashed`, `unreachable`, `link_down`, `no_answer`, `seed`, `not_ready`, `blocked`, `key_conflict`, `missing`, `keys`,
    /// `losses`, `drops`, `backlog` or `memory`.
    pub kind: String,
    /// The servers concerned. For `link_down`, the first one has no link to the others.
    pub servers: Vec<String>,
    /// A one-sentence description.
    pub message: String,
    /// When the problem began, in milliseconds since the Unix epoch.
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
    /// The address of its status endpoint, if it has reported one that the queried server's machine can reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status_address: Option<String>,
    /// The failure domain that it names, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<String>,
    /// | state | meaning |
    /// |---|---|
    /// | `ready`, `not_ready` | as reported by the server itself |
    /// | `starting`, `leaving` | it is joining or gracefully leaving the cluster |
    /// | `too_old` | it is linked, but cannot respond: it was built without the feature `status` |
    /// | `no_answer` | it is linked, but did not respond in time |
    /// | `unreachable` | no responding server receives anything from it, but it may still be running |
    /// | `ended` | its process has terminated, or DNS no longer lists it |
    pub state: String,
    /// The version of roomcast, if it is known.
    pub version: Option<String>,
    /// Why it is not ready for clients, if it reported a reason.
    pub why_not_ready: Option<String>,
    /// The server that relayed its response, because the direct link does not work.
    pub relayed_by: Option<String>,
    /// Its client count. Without a response, this and `rooms` are the latest values from gossip, or 0.
    pub clients: u64,
    /// The number of rooms with clients on it. Node.js and Python also count each socket's own room.
    pub rooms: u64,
    /// `None` if it did not respond.
    pub metrics: Option<ServerMetrics>,
    /// `None` if it has nothing to report, or did not respond.
    pub outcomes: Option<Outcomes>,
    /// Its links that are not up. Empty if it did not respond: see the other servers' entries instead.
    pub links: Vec<BrokenLink>,
}

/// The metrics that a server reports about itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerMetrics {
    /// How long it has been running.
    pub uptime_ms: u64,
    /// Broadcasts per second, over the last 5 s.
    pub emits_per_second: f64,
    /// Messages from other servers and emitters delivered per second, over the last 5 s.
    pub delivered_per_second: f64,
    /// Frames for other servers that are unsent or unacknowledged.
    pub backlog_frames: u64,
    /// The size of these frames, counted once per destination server.
    pub backlog_bytes: u64,
    /// The age of the oldest of these frames.
    pub backlog_age_ms: u64,
    /// Frames to and from other servers lost since startup.
    pub lost: u64,
    /// Messages dropped since startup because they were too large, could not be decoded, or overflowed a client's or the Node.js buffer.
    pub dropped: u64,
    /// The memory held by messages for other servers.
    pub memory_bytes: u64,
    /// The upper limit of `memory_bytes`.
    pub memory_limit_bytes: u64,
    /// The resident memory of its process. `None` on systems other than Linux.
    pub resident_bytes: Option<u64>,
    /// The clients whose WebSocket it forwards to the owner of their session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_clients: Option<u64>,
    /// The keys that it holds. `None` if it does not use keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// The keys that it has given up since startup, because another process held them too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_conflicts: Option<u64>,
}

/// A link that is not up, as the server at one end sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BrokenLink {
    /// The server at the other end.
    pub peer: String,
    /// `connecting` for a new server, `silent` if nothing arrives over the link, `down`, or `unknown` if this server does not know the
    /// peer.
    pub state: String,
    /// When this state began, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// Why the last dial failed.
    pub error: Option<String>,
}
