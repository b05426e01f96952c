//! Frame headers. The order of variants and fields is the wire format, so it must not change.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::list;
use crate::base::trace::TraceContext;

/// Room names. Most messages have one room. Each additional inline slot would add 16 bytes to every header.
pub(crate) type Names<'a> = SmallVec<&'a str, 1>;

/// A frame header. The variant index is on the wire, so new variants go at the end: `Hello` is 0, and `LostCount` is 17. Existing variants
/// cannot gain fields, because the payload starts right after the last field.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Header<'a> {
    /// The first frame in each direction.
    #[serde(borrow)]
    Hello(Hello<'a>),
    /// The sender refuses the link. The last frame of the connection.
    Refused(Refusal<'a>),
    /// The last frame from the receiver that the sender has applied. The second frame in each direction.
    Resume(Resume),
    /// The sequence number of the next numbered frame. At most [`super::MAX_FIRST`].
    Start { first: u64 },
    /// Sent periodically as a liveness signal. Acknowledges numbered frames.
    Heartbeat(Heartbeat),
    /// The sender's rooms. The payload holds their keys, 8 bytes each.
    Rooms(RoomsHeader),
    /// A message for clients. Numbered.
    Broadcast(BroadcastHeader<'a>),
    /// A request, or a command, which has no responses. Numbered.
    Request(RequestHeader<'a>),
    /// A response to a request. The payload depends on the request's [`Op`]. Numbered.
    Response { id: u64 },
    /// The sender has sent its last response to a request. Numbered.
    End { id: u64, status: EndStatus },
    /// Flow control credit: the sender accepts this many more responses to its request. Numbered.
    Credit { id: u64, answers: u32 },
    /// The sender accepts no more responses to its request. Numbered.
    Cancel { id: u64 },
    /// The cluster's member list, for emitters and new servers. The payload is a list of [`super::MemberRecord`], each with its
    /// time to live.
    Members,
    /// The next numbered frames were queued before this time on the sender's clock.
    QueuedBefore { before_us: u64 },
    /// The sender is holding back the receiver's messages, because the receiver may not know all of the sender's rooms yet. The receiver
    /// responds with [`BarrierAck`](Self::BarrierAck) and the same time.
    Barrier { until_us: u64 },
    /// The sender knows every room that the receiver opened before this time on the receiver's clock. All of the sender's earlier messages
    /// to those rooms precede this frame. Numbered.
    BarrierAck { until_us: u64 },
    /// The next frame was emitted before the frame with sequence number `than`. `place` gives the emit order among several such frames.
    Backdated { than: u64, place: u64 },
    /// How many messages were lost before the next [`Start`](Self::Start).
    LostCount { messages: u64 },
}

/// The type of a frame, for metrics and logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Control,
    Heartbeat,
    Rooms,
    Broadcast,
    Request,
    Response,
    End,
    Credit,
    Cancel,
}

impl Kind {
    /// The names in metrics and logs, in the order of the variants.
    pub(crate) const NAMES: [&str; Self::Cancel as usize + 1] =
        ["control", "heartbeat", "rooms", "broadcast", "request", "answer", "end", "credit", "cancel"];
}

impl Header<'_> {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Hello(_)
            | Self::Refused(_)
            | Self::Resume(_)
            | Self::Start { .. }
            | Self::Members
            | Self::QueuedBefore { .. }
            | Self::Barrier { .. }
            | Self::Backdated { .. }
            | Self::LostCount { .. } => Kind::Control,
            Self::Heartbeat(_) => Kind::Heartbeat,
            Self::Rooms(_) => Kind::Rooms,
            Self::Broadcast(_) => Kind::Broadcast,
            Self::Request(_) => Kind::Request,
            Self::Response { .. } => Kind::Response,
            Self::End { .. } | Self::BarrierAck { .. } => Kind::End,
            Self::Credit { .. } => Kind::Credit,
            Self::Cancel { .. } => Kind::Cancel,
        }
    }

    /// Whether the frame has a sequence number. Such frames are acknowledged, and retransmitted on the next link if they did not arrive.
    pub(crate) fn is_numbered(&self) -> bool {
        !matches!(self.kind(), Kind::Control | Kind::Heartbeat | Kind::Rooms)
    }
}

/// The first frame in each direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello<'a> {
    /// The sender's [`super::PROTOCOL`].
    pub(crate) protocol: u16,
    pub(crate) cluster: &'a str,
    /// The sender's node id.
    pub(crate) node: &'a str,
    pub(crate) incarnation: u64,
    /// The dial number, if the sender is the dialler. It distinguishes connections between the same two instances.
    pub(crate) nonce: u64,
    /// The address at which the sender can be dialled, as `ip:port`.
    pub(crate) advertise: &'a str,
    /// Whether the sender is an emitter, which has no rooms and is not a member of the cluster.
    pub(crate) is_emitter: bool,
}

/// Why a link is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal<'a> {
    pub(crate) kind: RefusalKind,
    /// The reason, for the receiver's log. At most 256 characters are used.
    pub(crate) text: &'a str,
}

/// The kind of a refusal. The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RefusalKind {
    /// The server has dialled itself.
    Own,
    /// The sender knows a newer incarnation of the receiver.
    Stale { newer: u64 },
    /// Another link between the same two instances is kept instead.
    Duplicate,
    /// The sender is stopping.
    Stopping,
    /// Another reason, which is in the text.
    Other,
}

/// The state from which a new link resumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Resume {
    /// The epoch of the sender's outbox. Sequence numbers restart in each epoch.
    pub(crate) epoch: u64,
    /// The epoch and sequence number of the last frame from the receiver that the sender has applied. `None` if the sender has applied no
    /// frame, or has forgotten the receiver.
    pub(crate) received: Option<(u64, u64)>,
}

/// The content of a heartbeat. Times are in microseconds on the sender's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The last numbered frame that the sender has applied.
    pub(crate) applied: u64,
    /// When the heartbeat was sent.
    pub(crate) clock_us: u64,
    /// A watermark: the sender has reported every join before this time.
    pub(crate) complete_until_us: u64,
    /// The minimum of `sender's clock - receiver's clock` that the sender has measured. `None` before the first measurement.
    pub(crate) difference_us: Option<i64>,
}

/// An interest update: part of a snapshot of the sender's rooms, or a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomsHeader {
    pub(crate) part: RoomsPart,
    /// No member joined any of the opened rooms before this time on the sender's clock.
    pub(crate) since_us: u64,
    /// The number of opened rooms. Their keys come first in the payload, and the keys of closed rooms follow.
    pub(crate) opened: u32,
}

/// The meaning of [`Header::Rooms`]. The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RoomsPart {
    /// One part of a snapshot of the sender's rooms. The first part replaces all earlier rooms.
    Snapshot { first: bool, last: bool },
    /// A delta: the changes since the last frame.
    Update,
    /// The sender subscribes to every broadcast in these namespaces.
    Namespaces,
}

/// The format of the payload of a broadcast. The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum PayloadKind {
    /// Bytes of the native API.
    #[default]
    Native,
    /// The value of a Socket.IO packet as text, followed by its binary attachments.
    SocketIoText,
    /// The value of a Socket.IO packet in MessagePack.
    SocketIoBytes,
}

/// A message and its target clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BroadcastHeader<'a> {
    pub(crate) ns: &'a str,
    pub(crate) kind: PayloadKind,
    /// The bits of [`flags`](super::flags).
    pub(crate) flags: u8,
    /// The rooms. If empty, the message is for all clients of the namespace.
    #[serde(borrow, deserialize_with = "list::read")]
    pub(crate) rooms: Names<'a>,
    /// The rooms whose members are excluded.
    #[serde(borrow, deserialize_with = "list::read")]
    pub(crate) except: Names<'a>,
    /// If set, the message is only for clients of the Socket.IO server with this id.
    pub(crate) server: Option<&'a str>,
    /// If set, the message is only for this socket. With the flag `0x02`, it is for all others instead, as in the Socket.IO broadcast
    /// options. A client of the native API is identified by a number that is unique on its server.
    pub(crate) socket: Option<&'a str>,
    /// The lengths of the binary attachments at the end of the payload.
    #[serde(deserialize_with = "list::read")]
    pub(crate) attachments: SmallVec<u32, 4>,
    /// The trace that the message belongs to.
    pub(crate) trace: Option<TraceContext>,
}

/// The operation of a request or command. The variant index is on the wire, so new variants go at the end.
///
/// The operation applies to the clients that [`RequestHeader::to`] selects. If its kind is [`PayloadKind::Native`], these are clients of
/// the native API and sockets of Socket.IO servers, but [`Deliver`](Self::Deliver) reaches only the former. With another kind, only sockets
/// of Socket.IO servers are selected. Lists are split across several responses: see [`super::parts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Op {
    /// Delivers the payload to the clients, and responds with their acknowledgements.
    Deliver,
    /// Makes the clients join the rooms in `names`.
    Join,
    /// Makes the clients leave the rooms in `names`.
    Leave,
    /// Disconnects the clients.
    Disconnect,
    /// Responds with the rooms of the clients, as lists of names.
    Rooms,
    /// Responds with the clients, as lists of [`super::SocketRecord`].
    Sockets,
    /// Responds with the number of clients, as a `u64` from each adapter.
    Count,
    /// Responds with all rooms of the namespace, as lists of [`super::RoomRecord`].
    RoomSizes,
    /// Calls the handlers for a server event, whose name is in `names`. The payload and the responses are JSON.
    ServerEvent,
    /// Responds with a snapshot of the server's room names, then with a delta for each room created or deleted: see `RoomUpdate` in
    /// `src/engine/presence/room_watch.rs`.
    WatchRooms,
    /// Responds with a snapshot of the clients in some rooms, then with deltas: see [`WatchChange`](super::WatchChange). The request has no
    /// payload. Commands with the same operation follow, whose payload is the request id (a little-endian `u64`) and a list of subscription
    /// changes.
    WatchClients,
}

impl Op {
    /// Whether the operation is visible to clients. Other operations only read the current state, or are addressed to servers.
    pub(crate) fn is_for_clients(self) -> bool {
        matches!(self, Self::Deliver | Self::Join | Self::Leave | Self::Disconnect)
    }

    /// See [`RequestHeader::is_application_event`].
    pub(crate) fn is_application_event(self, names: &[&str]) -> bool {
        self == Self::ServerEvent && !names.iter().any(|name| name.starts_with([RESERVED, REPLAY]))
    }

    /// The name in traces.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Deliver => "deliver",
            Self::Join => "join",
            Self::Leave => "leave",
            Self::Disconnect => "disconnect",
            Self::Rooms => "rooms",
            Self::Sockets => "sockets",
            Self::Count => "count",
            Self::RoomSizes => "room_sizes",
            Self::ServerEvent => "server_event",
            Self::WatchRooms => "watch_rooms",
            Self::WatchClients => "watch_clients",
        }
    }
}

/// A request or a command. Servers apply requests and broadcasts in the order in which they were sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestHeader<'a> {
    /// The request id, unique within the sender's incarnation. 0 for a command, which has no responses.
    pub(crate) id: u64,
    pub(crate) op: Op,
    /// How long the sender waits for responses, in milliseconds. 0 for no limit.
    pub(crate) timeout_ms: u32,
    /// The initial flow control credit: how many responses may be sent before the requester grants more with [`Header::Credit`].
    pub(crate) credit: u32,
    /// When the request was sent, on the sender's clock. Joins caused by this request take effect from this time.
    pub(crate) at_us: u64,
    /// The rooms to join or to leave, or the name of a server event.
    #[serde(borrow, deserialize_with = "list::read")]
    pub(crate) names: Names<'a>,
    /// The selected clients, and the format of the payload.
    #[serde(borrow)]
    pub(crate) to: BroadcastHeader<'a>,
}

/// The prefix of internal names, which only servers use.
pub(crate) const RESERVED: char = '\0';
/// Follows the number in a recovery offset that the engine has assigned, instead of a Node.js adapter.
pub(crate) const ENGINE_SENDER: &str = "@engine-";
/// The prefix of the names of replay requests.
const REPLAY: char = '\x01';

impl RequestHeader<'_> {
    /// Whether this is a message, whose loss is reported: a broadcast with acknowledgements, a command for clients, or an application's
    /// server event. Queries and internal requests are not.
    pub(crate) fn is_message(&self) -> bool {
        if self.op != Op::ServerEvent {
            return self.op.is_for_clients();
        }
        // A replay request without a timeout reports messages that are missing, and is never retried. Its loss must cause a gap.
        let is_replay = |name: &str| name.starts_with(REPLAY) && self.timeout_ms > 0;
        !self.names.iter().any(|name| name.starts_with(RESERVED) || is_replay(name))
    }

    /// Whether this is a server event of the application, and not one of roomcast's own.
    pub(crate) fn is_application_event(&self) -> bool {
        self.op.is_application_event(&self.names)
    }

    /// Whether this can make clients join rooms: a join command, or an application's server event, through its handler.
    pub(crate) fn may_join(&self) -> bool {
        self.op == Op::Join || self.is_application_event()
    }

    /// How long clients or handlers may take to respond. `None` for no limit.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        (self.timeout_ms > 0).then(|| Duration::from_millis(self.timeout_ms.into()))
    }
}

/// The result of a request at one server. The variant index is on the wire, so new variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum EndStatus {
    /// The server has sent all responses.
    Done,
    /// The server has reached its request limit and has done nothing.
    Busy,
    /// The request failed on the server. Its log has the reason.
    Failed,
}
