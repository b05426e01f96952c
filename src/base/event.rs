//! Events of the cluster and of rooms, as this server sees them.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::broadcast::{self, error::RecvError};

use crate::base::ids::{Incarnation, NodeId};

/// The state of a member of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// The server is reachable: a link to it is up.
    Live,
    /// The link to the server has ended, or nothing comes over it any more. It is not certain yet that the server is gone.
    Suspect,
    /// Gossip says that the server is alive, but no link to it comes up. Messages for it are kept for a while, then lost.
    Unreachable,
    /// The server has announced that it is leaving.
    Leaving,
    /// Both the link and gossip say that the server is gone. A server that ends in order is [`Leaving`](Self::Leaving) before, and is removed
    /// at once: [`Event::MemberLeft`] follows.
    Dead,
}

impl MemberState {
    /// In the order of their discriminants.
    pub(crate) const ALL: [Self; 5] =
        [Self::Live, Self::Suspect, Self::Unreachable, Self::Leaving, Self::Dead];

    /// The name of the state in the status and the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Suspect => "suspect",
            Self::Unreachable => "unreachable",
            Self::Leaving => "leaving",
            Self::Dead => "dead",
        }
    }
}

/// Why a message was not queued for another server. Other servers are not affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum DropReason {
    /// The message is larger than a frame may be.
    #[error("the message is too large")]
    TooLarge,
    /// A volatile message could not be sent at once.
    #[error("the message is volatile, and the link cannot take it now")]
    NotWritable,
    /// The server has left or died, and nothing is kept for it any more.
    #[error("the server has gone")]
    PeerGone,
}

impl DropReason {
    /// In the order of their discriminants.
    pub(crate) const ALL: [Self; 3] = [Self::TooLarge, Self::NotWritable, Self::PeerGone];

    /// The name of the reason in the status and the metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::TooLarge => "too_large",
            Self::NotWritable => "not_writable",
            Self::PeerGone => "peer_gone",
        }
    }
}

/// Something that happened in the cluster. The first event of a member is `MemberJoined`, the last one `MemberLeft`. A link is up
/// only while its member is listed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A server became a member.
    MemberJoined {
        /// The server.
        id: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// The address at which it is dialled.
        addr: SocketAddr,
    },
    /// The state of a member changed.
    MemberState {
        /// The server.
        id: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// The new state.
        state: MemberState,
    },
    /// A server restarted: a newer incarnation takes the place of the member.
    MemberRestarted {
        /// The server.
        id: NodeId,
        /// The new incarnation.
        incarnation: Incarnation,
        /// The address at which it is dialled.
        addr: SocketAddr,
    },
    /// A member was removed from the list.
    MemberLeft {
        /// The server.
        id: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
    },
    /// A link to another server came up. Its rooms are not known yet, so it gets every broadcast.
    LinkUp {
        /// The other server.
        peer: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
    },
    /// The rooms of the other server are known. From now on it gets only broadcasts to these rooms.
    LinkSynced {
        /// The other server.
        peer: NodeId,
    },
    /// A link ended.
    LinkDown {
        /// The other server.
        peer: NodeId,
        /// Why the link ended.
        reason: String,
    },
    /// Messages between this server and another one were lost for good. Both servers get this event. The server whose clients missed
    /// something gets it when the two have a link again.
    Gap {
        /// The other server.
        peer: NodeId,
        /// How many messages. If the process of the other server has ended, these are the messages until its clients were on other servers.
        /// After a server was given up and has come back, it is an upper limit, because nobody knows which messages were for its clients.
        frames: u64,
        /// The range that contains the numbers of the lost messages. Both servers see the same numbers.
        numbers: Range<u64>,
        /// Whether the messages were sent by this server. If not, clients of this server missed them.
        outgoing: bool,
    },
    /// This listener was too slow and missed this many events.
    Missed(u64),
}

/// The events of a server from the moment of the call. A slow listener does not delay the server: it misses the oldest events, and
/// gets their number.
#[derive(Debug)]
pub struct Events {
    pub(crate) receiver: broadcast::Receiver<Event>,
}

impl Events {
    /// Waits for the next event. `None` when the server has stopped.
    ///
    /// Cancel safe: no event is lost when the future is dropped.
    pub async fn recv(&mut self) -> Option<Event> {
        next(&mut self.receiver, Event::Missed).await
    }
}

/// Something that happened to a room.
///
/// The events of a room on this server are `RoomCreated`, then `RoomJoined` and `RoomLeft` of its clients, then `RoomDeleted`. Each
/// change has exactly one event, and the events have the order in which the changes took effect, even if several threads made them.
/// Joining a room twice, or leaving a room without being in it, is no change.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RoomEvent {
    /// A room got its first client on this server.
    RoomCreated {
        /// The path of the namespace.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// A room lost its last client on this server.
    RoomDeleted {
        /// The path of the namespace.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// A client of this server joined a room.
    RoomJoined {
        /// The path of the namespace.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
        /// The Socket.IO id, or the [`ClientId`](crate::ClientId) of the native API as a decimal number.
        socket: Arc<str>,
    },
    /// A client of this server left a room, or has gone.
    RoomLeft {
        /// The path of the namespace.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
        /// As in `RoomJoined`.
        socket: Arc<str>,
    },
    /// A room got its first client in the cluster. Only from [`Node::watch_rooms`](crate::Node::watch_rooms).
    RoomOpened {
        /// The path of the namespace.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// A room lost its last client in the cluster. Only from [`Node::watch_rooms`](crate::Node::watch_rooms).
    RoomClosed {
        /// The path of the namespace.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// This listener was too slow and missed this many events, including events of other namespaces.
    Missed(u64),
}

impl RoomEvent {
    /// The name of the event in Socket.IO. `room-opened`, `room-closed` and `missed` do not exist there.
    pub fn name(&self) -> &'static str {
        match self {
            Self::RoomCreated { .. } => "create-room",
            Self::RoomDeleted { .. } => "delete-room",
            Self::RoomJoined { .. } => "join-room",
            Self::RoomLeft { .. } => "leave-room",
            Self::RoomOpened { .. } => "room-opened",
            Self::RoomClosed { .. } => "room-closed",
            Self::Missed(_) => "missed",
        }
    }

    /// The path of the namespace and the room. `None` for [`Missed`](Self::Missed).
    pub fn place(&self) -> Option<(&Arc<str>, &Arc<str>)> {
        match self {
            Self::RoomCreated { ns, room }
            | Self::RoomDeleted { ns, room }
            | Self::RoomJoined { ns, room, .. }
            | Self::RoomLeft { ns, room, .. }
            | Self::RoomOpened { ns, room }
            | Self::RoomClosed { ns, room } => Some((ns, room)),
            Self::Missed(_) => None,
        }
    }
}

/// The room events of a server from the moment of the call. A slow listener does not delay the server: it misses the oldest events
/// ([`Config::event_buffer`](crate::Config::event_buffer)), and gets their number.
#[derive(Debug)]
pub struct RoomEvents {
    pub(crate) receiver: broadcast::Receiver<RoomEvent>,
    pub(crate) only: Option<Arc<str>>,
    /// Events are only made while a clone of this exists.
    pub(crate) _listening: Arc<()>,
}

impl RoomEvents {
    /// Keeps only the events of one namespace, given by its path. [`RoomEvent::Missed`] still counts the events of all namespaces.
    #[must_use]
    pub fn only(self, ns: impl Into<Arc<str>>) -> Self {
        Self { only: Some(ns.into()), ..self }
    }

    /// Waits for the next event. `None` when the server has stopped.
    ///
    /// Cancel safe: no event is lost when the future is dropped.
    pub async fn recv(&mut self) -> Option<RoomEvent> {
        loop {
            let event = next(&mut self.receiver, RoomEvent::Missed).await?;
            let is_other = |(ns, _): (&Arc<str>, _)| self.only.as_ref().is_some_and(|only| only != ns);
            if !event.place().is_some_and(is_other) {
                return Some(event);
            }
        }
    }
}

/// Receives an event, or `missed` with the number of events that were lost because the listener was too slow.
async fn next<T: Clone>(receiver: &mut broadcast::Receiver<T>, missed: fn(u64) -> T) -> Option<T> {
    match receiver.recv().await {
        Ok(event) => Some(event),
        Err(RecvError::Lagged(count)) => Some(missed(count)),
        Err(RecvError::Closed) => None,
    }
}
