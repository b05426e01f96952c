//! Cluster and room events, as observed by this server. A slow subscriber never blocks the server: it loses the oldest events instead.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::broadcast::{self, error::RecvError};

use crate::base::ids::{Incarnation, NodeId};

/// The state of a cluster member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// The server is reachable: a link to it is up.
    Live,
    /// The link to the server has closed or gone silent. The server is not yet known to be gone.
    Suspect,
    /// Gossip reports the server as alive, but no link to it can be established. Messages for it are queued for a while, then dropped.
    Unreachable,
    /// The server has announced that it is leaving.
    Leaving,
    /// Both the link and the gossip failure detector report the server as gone. A server that shuts down gracefully is
    /// [`Leaving`](Self::Leaving) first and is then removed immediately: [`Event::MemberLeft`] follows.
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
    /// The message exceeds the frame size limit.
    #[error("the message is too large")]
    TooLarge,
    /// A volatile message found no link, or a congested one.
    #[error("the message is volatile, and the link is not writable now")]
    NotWritable,
    /// The server has left or died, and messages are no longer queued for it.
    #[error("the server has left or died")]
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

/// A cluster event. A member's first event is `MemberJoined` and its last is `MemberLeft`. A link is up only while its member is listed.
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
    /// A server restarted: a newer incarnation replaces the member.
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
    /// A link to another server came up. Its rooms are not known yet, so it receives every broadcast.
    LinkUp {
        /// The other server.
        peer: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
    },
    /// The other server's rooms are known. From now on it receives only broadcasts to those rooms.
    LinkSynced {
        /// The other server.
        peer: NodeId,
    },
    /// A link closed.
    LinkDown {
        /// The other server.
        peer: NodeId,
        /// Why the link closed.
        reason: String,
    },
    /// Messages between this server and another one were permanently lost. Both servers report this event. The server whose clients missed
    /// messages reports it once the two are linked again.
    Gap {
        /// The other server. An emitter that has reached no server names itself, and so does a server that has dropped server events.
        peer: NodeId,
        /// The number of lost messages. If the other server's process has exited, this counts the messages until its clients were on other
        /// servers. If a server was evicted and has come back, it is an upper bound, because it is unknown which messages were for its
        /// clients.
        frames: u64,
        /// A range that contains the sequence numbers of the lost messages. Both servers see the same numbers.
        numbers: Range<u64>,
        /// Whether the messages were sent by this server. If not, clients of this server missed them.
        outgoing: bool,
    },
    /// This subscriber lagged behind and missed this many events.
    #[doc(alias = "lagged")]
    Missed(u64),
}

/// A subscription to a server's cluster events, starting when it is created. A slow subscriber does not block the server: it misses the
/// oldest events and receives their count in [`Event::Missed`].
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

/// A room event.
///
/// On this server, a room's events are `RoomCreated`, then `RoomJoined` and `RoomLeft` for its clients, then `RoomDeleted`. Each change
/// produces exactly one event, and events arrive in the order in which the changes took effect, even across threads. Joining a room twice,
/// or leaving a room without being in it, is not a change.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RoomEvent {
    /// A room got its first client on this server.
    RoomCreated {
        /// The namespace path.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// A room lost its last client on this server.
    RoomDeleted {
        /// The namespace path.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// A client of this server joined a room.
    RoomJoined {
        /// The namespace path.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
        /// The Socket.IO id, or the [`ClientId`](crate::ClientId) of the native API as a decimal number.
        socket: Arc<str>,
    },
    /// A client of this server left a room or disconnected.
    RoomLeft {
        /// The namespace path.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
        /// As in `RoomJoined`.
        socket: Arc<str>,
    },
    /// A room got its first client in the cluster. Only from [`Node::watch_rooms`](crate::Node::watch_rooms).
    RoomOpened {
        /// The namespace path.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// A room lost its last client in the cluster. Only from [`Node::watch_rooms`](crate::Node::watch_rooms).
    RoomClosed {
        /// The namespace path.
        ns: Arc<str>,
        /// The room.
        room: Arc<str>,
    },
    /// This subscriber lagged behind and missed this many events, including events of other namespaces.
    #[doc(alias = "lagged")]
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

    /// The namespace path and the room. `None` for [`Missed`](Self::Missed).
    #[doc(alias = "location")]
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

/// A subscription to a server's room events, starting when it is created. A slow subscriber does not block the server: it misses the oldest
/// events ([`Config::event_buffer`](crate::Config::event_buffer)) and receives their count in [`RoomEvent::Missed`].
#[derive(Debug)]
pub struct RoomEvents {
    pub(crate) receiver: broadcast::Receiver<RoomEvent>,
    pub(crate) only: Option<Arc<str>>,
    /// Events are produced only while a clone of this exists.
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

/// Receives an event, or `missed` with the number of events lost because the subscriber lagged behind.
async fn next<T: Clone>(receiver: &mut broadcast::Receiver<T>, missed: fn(u64) -> T) -> Option<T> {
    match receiver.recv().await {
        Ok(event) => Some(event),
        Err(RecvError::Lagged(count)) => Some(missed(count)),
        Err(RecvError::Closed) => None,
    }
}
