//! The backfill wire protocol.
//!
//! A request is a server event with a [`Request`] as its payload. The response is a stream of [`Part`]s. A build without the feature `events`
//! ends it without a part.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::base::ids::InstanceId;
use crate::engine::replay::Replay;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Backup, Horizon, Host, LivenessReport, LogFate, Record, Site};
use crate::engine::replay::log::emitters::Summary;
use crate::engine::replay::log::{Digests, Message};
use crate::engine::replay::offset::Offset;
use crate::engine::replay::removals::Removal;
use crate::engine::replay::session::needs::Query;
use crate::engine::replay::verdict::Loss;
use crate::engine::{OutgoingRequest, Reply, ResponseStream, Targets, everyone, servers};
use crate::peers::peer::Peer;
use crate::quic::wire::{EndStatus, Op, PayloadKind, encode_body, list};

/// The name of the server event. Names that begin with a zero byte belong to the Node.js adapter.
pub(crate) const REQUEST: &str = "\x01replay";

#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) stamp: Stamp,
    pub(crate) horizon: Horizon,
    pub(crate) has_replay: bool,
    /// See [`ReplayState::was_apart_from`](crate::engine::replay::ReplayState::was_apart_from).
    pub(crate) was_apart: bool,
    /// Unused, but the encoding is positional.
    pub(crate) knows_emitters: bool,
    pub(crate) kind: Kind,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Requests the ledger changes since `version`, and messages and losses. Those of the `alive` servers are fetched from these servers
    /// directly. `queries` is `None` in a handover, which takes all rooms.
    Fetch {
        version: u64,
        alive: Vec<InstanceId>,
        queries: Option<Vec<Query>>,
    },
    /// Requests that the receiver fetch the whole log, once the `predecessors` have ended: the servers whose log the sender has taken over.
    /// It responds with [`Part::Accepted`], and later with [`Part::TakenOver`].
    TakeOver {
        predecessors: Vec<InstanceId>,
    },
    /// Announces that the sender has handed its log over. It has no response.
    HandedOver(LogFate),
    /// No server sends these three. They keep the numbers of the later variants.
    Unused3,
    Unused4,
    Unused5,
    /// Requests the messages of emitters after these offsets. For each origin, the response has all of them or none.
    Journals(Vec<Offset>),
    /// Reports that the sender has lost messages of this emitter. It has no response.
    EmitterGap(InstanceId),
    /// Requests that the receiver fetch some of the sender's messages as their replica. It responds with [`Part::Accepted`] when it has them.
    Substitute(MessageRange),
    /// Requests these messages in all rooms, and the losses that may cover one of them.
    FetchRange(MessageRange),
    /// Reports that the sender could not send a broadcast to these rooms. It has no response.
    Unsent(Vec<u64>),
    /// As [`Fetch`](Self::Fetch), and also requests the emitters that have changed since `emitters_version`, and a [`Part::LivenessReport`]
    /// for each of the `absent` servers.
    FetchWithLiveness {
        version: u64,
        emitters_version: u64,
        alive: Vec<InstanceId>,
        queries: Option<Vec<Query>>,
        absent: Vec<InstanceId>,
    },
    /// Requests that the receiver fetch the whole log, while the sender goes on. It responds with [`Part::BackedUp`].
    BackUp,
    /// Announces that the sender is shutting down, and has a backup. It has no response.
    BackedUp(Backup),
    /// Announces that the sender's handover includes the messages of these silent servers. It has no response.
    Covered(Vec<InstanceId>),
    /// Requests a [`Part::Loss`] for each room to which the receiver has emitted after a stamp, or while it was alone. [`Part::Accepted`]
    /// follows if no other room can be affected.
    Rooms {
        after: Option<Stamp>,
    },
    /// Announces removals of the sender's clients. It has no response.
    Removals(Vec<Removal>),
    /// Requests a [`Part::Removal`] for each removal that the receiver knows, and a [`Part::Forgotten`] for each of its traces.
    FetchRemovals,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Part {
    Status(Status),
    Server(Record),
    /// A room, and a loss there.
    Loss(u64, Loss),
    /// A message and its age in milliseconds.
    Message(Message, u32),
    Accepted,
    /// With the stamp at which the fetch began.
    TakenOver(Stamp),
    EmittersVersion(u64),
    Emitter(Summary),
    /// When the preceding message of an emitter had reached a server. Its age cannot tell, because stamps jump when a clock is ahead.
    Arrival(Stamp),
    /// The sender's messages after this stamp have a copy on another host.
    SingleHostUntil(Stamp),
    /// The host of the preceding [`Server`](Self::Server).
    Host(Host),
    LivenessReport(LivenessReport),
    /// The sender's messages after this stamp have a copy in another domain.
    SingleDomainUntil(Stamp),
    /// The site of the preceding [`Server`](Self::Server).
    ServerSite(Site),
    /// The site of the preceding [`LivenessReport`](Self::LivenessReport).
    LivenessSite(Site),
    BackedUp(Backup),
    /// The servers that the handover of the preceding [`Server`](Self::Server) has covered.
    Covered(Vec<InstanceId>),
    /// When the preceding [`Server`](Self::Server) was met late.
    LateMeeting(Stamp),
    /// The digests of the preceding [`Message`](Self::Message).
    Digests(Digests),
    Removal(Removal),
    /// A bucket of removals, and the newest stamp that the sender has forgotten there.
    Forgotten(u16, Stamp),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) stamp: Stamp,
    /// The sender has queued all its messages up to this stamp before this response.
    pub(crate) watermark: Stamp,
    pub(crate) horizon: Horizon,
    pub(crate) has_replay: bool,
    pub(crate) epoch: i64,
    pub(crate) version: u64,
    /// The servers that the sender has declared lost.
    pub(crate) lost: Vec<InstanceId>,
}

/// The messages of some origins between two stamps, both included.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageRange {
    pub(crate) oldest: Stamp,
    pub(crate) newest: Stamp,
    #[serde(deserialize_with = "list::read")]
    pub(crate) origins: SmallVec<InstanceId, 2>,
}

/// Decodes a request and a response, for `crate::fuzz`. Returns the number of messages.
#[cfg(any(test, fuzzing))]
pub(crate) fn decode(bytes: &[u8]) -> usize {
    use crate::engine::replay::session::catch_up::encode_for_client;
    use crate::engine::replay::session::protocol::ResumeRequest;
    use crate::quic::wire::decode_body;

    let _ = decode_body::<Request>(bytes);
    let _ = serde_json::from_slice(bytes).map(|field| ResumeRequest::read(&field));
    let mut messages = Vec::new();
    for part in decode_body::<Vec<Part>>(bytes).unwrap_or_default() {
        if let Part::Message(message, _) = part {
            messages.push(message);
        }
    }
    let mut log = crate::engine::replay::log::ReplayLog::new(1_000);
    for message in &messages {
        let _ = encode_for_client(message);
        log.add(message.clone(), 0);
        log.evict();
    }
    messages.len()
}

impl Replay {
    /// Sends a request to one server.
    pub(in crate::engine::replay) fn request(&self, peer: &Arc<Peer>, kind: Kind) -> Option<ResponseStream> {
        let timeout = Some(self.link.resume_window);
        self.send(peer, kind, |outgoing, payload| self.rpc.request(outgoing, timeout, payload).ok())?
    }

    /// Sends a request without a response. It stays queued for a silent server.
    pub(in crate::engine::replay) fn notify(&self, peer: &Arc<Peer>, kind: Kind) {
        self.send(peer, kind, |outgoing, payload| self.rpc.command(outgoing, payload));
    }

    fn send<T>(
        &self,
        peer: &Arc<Peer>,
        kind: Kind,
        send: impl FnOnce(OutgoingRequest<'_>, &Bytes) -> T,
    ) -> Option<T> {
        let request = self.with_state(|state, stamp| Request {
            stamp,
            horizon: state.ledger.horizon(),
            has_replay: self.is_enabled(),
            was_apart: state.was_apart_from(&self.view(peer)),
            knows_emitters: !state.emitters.is_empty(),
            kind,
        });
        let ns = servers();
        let outgoing = OutgoingRequest {
            op: Op::ServerEvent,
            names: [REQUEST].into(),
            to: everyone(ns.path(), PayloadKind::Native),
            targets: Targets::Instance(peer),
            here: false,
        };
        Some(send(outgoing, &encode_body(&request).ok()?))
    }
}

pub(crate) async fn send_batch(reply: &Reply, parts: &[Part]) {
    match encode_body(&parts) {
        Ok(body) => reply.respond(body).await,
        Err(_) => reply.end_as(EndStatus::Failed),
    }
}
