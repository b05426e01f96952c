//! The heads of frames.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::list;
use crate::base::trace::TraceContext;

/// The names of rooms. Most messages have one room. More places here would make every head larger, by 16 bytes each.
pub(crate) type Names<'a> = SmallVec<[&'a str; 1]>;

/// The head of a frame. The index of the variant is on the wire, so new variants go to the end: `Hello` is 0, and `LostCount` is 17. Existing
/// variants get no new fields, because the payload begins right behind the last field.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Header<'a> {
    /// The first frame in each direction.
    #[serde(borrow)]
    Hello(Hello<'a>),
    /// The sender refuses the link. The last frame of the connection.
    Refused(Refusal<'a>),
    /// The last frame of the receiver that the sender has applied. The second frame in each direction.
    Resume(Resume),
    /// The next numbered frame has this number. At most [`super::MAX_FIRST`].
    Start { first: u64 },
    /// Sent regularly, as a sign of life. Acknowledges numbered frames.
    Heartbeat(Heartbeat),
    /// Rooms of the sender. The payload has their keys, with 8 bytes each.
    Rooms(RoomsHeader),
    /// A message for clients. Numbered.
    Broadcast(BroadcastHeader<'a>),
    /// A request, or a command, which has no answers. Numbered.
    Request(RequestHeader<'a>),
    /// An answer to a request. The payload depends on the [`Op`] of the request. Numbered.
    Response { id: u64 },
    /// The sender has finished its answers to a request. Numbered.
    End { id: u64, status: EndStatus },
    /// The sender accepts this many more answers to its request. Numbered.
    Credit { id: u64, answers: u32 },
    /// The sender accepts no more answers to its request. Numbered.
    Cancel { id: u64 },
    /// The servers of the cluster, for emitters and new servers. The payload is a list of [`super::MemberRecord`].
    Members,
    /// The next numbered frames were queued before this time on the clock of the sender. Only for servers that know
    /// [`Extension::QueuedBefore`](super::extensions::Extension::QueuedBefore).
    QueuedBefore { before_us: u64 },
    /// The sender holds messages of the receiver back, because the receiver may not know all rooms of the sender. The receiver answers with
    /// [`BarrierAck`](Self::BarrierAck) and the same time. This variant and the next ones are only for servers that know
    /// [`Extension::JoinBarrier`](super::extensions::Extension::JoinBarrier).
    Barrier { until_us: u64 },
    /// The sender knows every room that the receiver had opened before this time on the clock of the receiver. All earlier messages of the
    /// sender to these rooms came before this frame. Numbered.
    BarrierAck { until_us: u64 },
    /// The next frame was emitted before the frame with the number `than`. Several such frames were emitted in the order of `place`.
    Backdated { than: u64, place: u64 },
    /// How many messages were lost before the next [`Start`](Self::Start). Only for servers that know
    /// [`Extension::LostCount`](super::extensions::Extension::LostCount).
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

    /// Whether the frame has a number. Such frames are acknowledged, and sent again on the next link if they did not arrive.
    pub(crate) fn is_numbered(&self) -> bool {
        !matches!(self.kind(), Kind::Control | Kind::Heartbeat | Kind::Rooms)
    }
}

/// The first frame in each direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello<'a> {
    /// [`super::PROTOCOL`] of the sender.
    pub(crate) protocol: u16,
    pub(crate) cluster: &'a str,
    /// The id of the sender.
    pub(crate) node: &'a str,
    pub(crate) incarnation: u64,
    /// The number of the dial, if the sender has dialled. It distinguishes connections between the same runs.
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
    /// The reason, for the log of the receiver. At most 256 characters are used.
    pub(crate) text: &'a str,
}

/// The kind of a refusal. The index of the variant is on the wire, so new variants go to the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RefusalKind {
    /// The server has dialled itself.
    Own,
    /// A newer run of the receiver is known, with this incarnation.
    Stale { newer: u64 },
    /// Another link between the same two runs is kept.
    Duplicate,
    /// The sender is stopping.
    Stopping,
    /// Another reason, which is in the text.
    Other,
}

/// The state from which a new link continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Resume {
    /// The epoch of the sender's outbox. Frames of another epoch are numbered anew.
    pub(crate) epoch: u64,
    /// The last frame of the receiver that the sender has applied: its epoch and its number. None if the sender has applied no frame, or
    /// has forgotten the receiver.
    pub(crate) received: Option<(u64, u64)>,
}

/// The content of a heartbeat. Times are in microseconds on the clock of the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The last numbered frame that the sender has applied.
    pub(crate) applied: u64,
    /// When the heartbeat was sent.
    pub(crate) clock_us: u64,
    /// The sender has reported every join before this time.
    pub(crate) complete_until_us: u64,
    /// The smallest `sender's clock - receiver's clock` that the sender has measured. None if it has measured none.
    pub(crate) difference_us: Option<i64>,
}

/// Some rooms of the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomsHeader {
    pub(crate) part: RoomsPart,
    /// No member joined one of the opened rooms before this time on the clock of the sender.
    pub(crate) since_us: u64,
    /// The number of opened rooms. Their keys come first in the payload, and the keys of closed rooms follow.
    pub(crate) opened: u32,
}

/// The meaning of [`Header::Rooms`]. The index of the variant is on the wire, so new variants go to the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RoomsPart {
    /// A part of all rooms of the sender. The first part replaces all earlier rooms.
    Snapshot { first: bool, last: bool },
    /// The changes since the last frame.
    Update,
    /// The sender wants every broadcast of these namespaces.
    Namespaces,
}

/// The format of the payload of a broadcast. The index of the variant is on the wire, so new variants go to the end.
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

/// A message and the clients that it is for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BroadcastHeader<'a> {
    pub(crate) ns: &'a str,
    pub(crate) kind: PayloadKind,
    /// The flags of the Socket.IO broadcast options, as bits: `0x02` broadcast, `0x04` volatile, `0x08` not compressed for clients. Servers
    /// in Node.js also say with `0x10` and `0x20` which rooms are numbers and which are texts: see `src/nodejs/lib/rooms.ts`.
    pub(crate) flags: u8,
    /// The rooms. If empty, the message is for all clients of the namespace.
    #[serde(borrow, deserialize_with = "list::read")]
    pub(crate) rooms: Names<'a>,
    /// The rooms whose members do not get the message.
    #[serde(borrow, deserialize_with = "list::read")]
    pub(crate) except: Names<'a>,
    /// If set, the message is only for clients of the Socket.IO server with this id.
    pub(crate) server: Option<&'a str>,
    /// If set, the message is only for this socket. With the flag `0x02`, it is for all others instead. This is as in the Socket.IO
    /// broadcast options. A client of the native API has a number, which is unique on its server.
    pub(crate) socket: Option<&'a str>,
    /// The lengths of the binary attachments at the end of the payload.
    #[serde(deserialize_with = "list::read")]
    pub(crate) attachments: SmallVec<[u32; 4]>,
    /// The trace that the message belongs to.
    pub(crate) trace: Option<TraceContext>,
}

/// The operation of a request or command. The index of the variant is on the wire, so new variants go to the end.
///
/// The operation applies to the clients that [`RequestHeader::to`] selects. If its kind is [`PayloadKind::Native`], these are clients of the
/// native API and sockets of Socket.IO servers. [`Deliver`](Self::Deliver) then only reaches clients of the native API. With another kind,
/// only sockets of Socket.IO servers are selected. A list is divided into several answers: see [`super::parts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Op {
    /// Delivers the payload to the clients, and answers with their acknowledgements.
    Deliver,
    /// Makes the clients join the rooms in `names`.
    Join,
    /// Makes the clients leave the rooms in `names`.
    Leave,
    /// Disconnects the clients.
    Disconnect,
    /// Answers with the rooms of the clients, as lists of names.
    Rooms,
    /// Answers with the clients, as lists of [`super::SocketRecord`].
    Sockets,
    /// Answers with the number of clients, as a `u64` from each adapter.
    Count,
    /// Answers with all rooms of the namespace, as lists of [`super::RoomRecord`].
    RoomSizes,
    /// Calls the handlers for a server event. Its name is in `names`. The payload and the answers are JSON.
    ServerEvent,
    /// Answers with the names of all rooms of the server, then with each room that is created or deleted: see `RoomUpdate` in
    /// `src/engine/presence/room_watch.rs`.
    WatchRooms,
    /// Answers with the clients in some rooms, then with the changes: see [`WatchChange`](super::WatchChange). The request has no payload.
    /// Commands with the same operation follow. Their payload is the number of the request, with 8 bytes (little endian), and a list of
    /// changes. Only for servers that know [`Extension::Presence`](super::extensions::Extension::Presence).
    WatchClients,
}

impl Op {
    /// Whether clients get or notice something. Other operations only read the current state, or are for servers.
    pub(crate) fn is_for_clients(self) -> bool {
        matches!(self, Self::Deliver | Self::Join | Self::Leave | Self::Disconnect)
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
    /// The number of the request, which is unique in the run of the sender. 0 for a command, which has no answers.
    pub(crate) id: u64,
    pub(crate) op: Op,
    /// How long the sender waits for answers, in milliseconds. 0 for no limit.
    pub(crate) timeout_ms: u32,
    /// How many answers may be sent before the sender allows more with [`Header::Credit`].
    pub(crate) credit: u32,
    /// When the request was sent, on the clock of the sender. Joins by this request count from this time on.
    pub(crate) at_us: u64,
    /// The rooms to join or to leave, or the name of a server event.
    #[serde(borrow, deserialize_with = "list::read")]
    pub(crate) names: Names<'a>,
    /// The selected clients, and the format of the payload.
    #[serde(borrow)]
    pub(crate) to: BroadcastHeader<'a>,
}

impl RequestHeader<'_> {
    /// How long clients or handlers may take to answer. None for no limit.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        (self.timeout_ms > 0).then(|| Duration::from_millis(self.timeout_ms.into()))
    }
}

/// The result of a request at one server. The index of the variant is on the wire, so new variants go to the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum EndStatus {
    /// The server has sent all answers.
    Done,
    /// The server has reached its limit of requests, and has done nothing.
    Busy,
    /// The server could not do it. Its log has the reason.
    Failed,
}
