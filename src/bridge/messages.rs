//! The headers of the messages to a binding, which are JSON.

use serde::Serialize;
use serde_json::Value;

use crate::base::event::Event;
use crate::base::ids::NodeId;
use crate::quic::wire::{PayloadKind, RequestHeader};

/// A message. `receiver` is the binding's number for a namespace, and `answer_to` its number for a request.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Message<'a, 'h> {
    /// One response, which is the payload.
    Answer {
        answer_to: u64,
        failed: bool,
        attachments: &'a [u32],
    },
    /// A request has ended. `missing` names the servers that have not responded.
    Done {
        answer_to: u64,
        missing: &'a [&'a str],
        /// A text for each of them that was not late, but has failed or was busy.
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        failures: &'a [String],
        error: Option<String>,
    },
    Event(ClusterEvent<'a>),
    /// Whether a newer process has this server's id.
    Displaced {
        displaced: bool,
    },
    /// This many messages did not fit into the queue.
    Overflow {
        lost: u64,
    },
    /// Asks for the result of the seed function.
    Seeds,
    /// A request or command of another server, which the binding answers with the number `reply`.
    Request {
        receiver: u32,
        reply: u32,
        wanted: bool,
        since_us: Option<u64>,
        before_us: u64,
        request: &'a RequestHeader<'h>,
    },
    /// The replay gates of these rooms have opened for a client.
    Opened {
        receiver: u32,
        client: &'a str,
        opened: &'a [Option<&'a str>],
    },
    /// The presence subscriptions of some local rooms have changed.
    Watched {
        receiver: u32,
    },
    Watch {
        receiver: u32,
        watch: u32,
        #[serde(flatten)]
        change: WatchChange<'a>,
    },
    /// Another server forwards a connection, which the binding must accept by this number.
    Connection {
        connection: u64,
        address: Option<String>,
        port: Option<u16>,
        has_request_state: bool,
        is_keyed: bool,
    },
    /// The binding must close the clients and event streams of this key.
    CloseKey {
        key: &'a str,
    },
    /// The binding must call the application's release function, and report its start and its end with the number `release`.
    ReleaseKey {
        key: &'a str,
        reason: &'static str,
        release: u64,
    },
    /// The binding must run the disconnect handlers of the key's closed clients, and report their end with the number `release`.
    DisconnectKey {
        key: &'a str,
        release: u64,
    },
    /// Another worker has passed a connection, which the binding must take by this number. The payload describes its request.
    #[cfg(target_os = "linux")]
    Passed {
        passed: u64,
    },
    /// A part of the response to a forwarded request.
    Detour {
        detour: u32,
        #[serde(flatten)]
        part: ResponsePart,
    },
    /// The payload is an event for the clients with these numbers.
    Write {
        receiver: u32,
        to: Vec<u64>,
        attachments: &'a [u32],
        ack: Option<Ack>,
    },
    /// A command may have changed whether these clients are in these rooms.
    Rooms {
        receiver: u32,
        to: Vec<u64>,
        rooms: Vec<Value>,
    },
    /// A command to disconnect clients, and possibly to close their sessions.
    Disconnect {
        receiver: u32,
        to: Vec<u64>,
        close: bool,
    },
    /// A request of another server takes no more answers.
    RequestEnded {
        receiver: u32,
        request: u64,
    },
    /// The payload is the data of an event from another server, which the binding answers with the number `event`.
    ServerEvent {
        event: u64,
        handler: u32,
        server: &'a str,
    },
    /// This session has the longest backlog, and must be closed.
    Evict {
        session: &'a str,
    },
    /// The engine has chosen to close the session with this number.
    Rebalance {
        session: u64,
    },
    /// Clients may have missed messages: the binding must call [`SessionTable::mark_stale`](super::SessionTable::mark_stale).
    Stale,
    /// The binding must send a `noop` after the queued messages of this session.
    Flush {
        session: &'a str,
    },
    Exchange {
        exchange: u64,
        #[serde(flatten)]
        step: Step<'a>,
    },
    /// The payload is a line for the log.
    Log {
        level: &'static str,
    },
}

/// The recipient of an event's acknowledgements.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Ack {
    /// The binding's request with this number.
    Own(u64),
    /// A request of another server.
    Request(u64),
}

/// The progress of a forwarded request. Bodies are the payload.
#[derive(Serialize)]
#[serde(tag = "step", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Step<'a> {
    /// `is_broken` means that the body was too large or incomplete.
    Request {
        method: &'a str,
        query: &'a str,
        headers: Vec<(String, String)>,
        /// Empty if the client has no address.
        client: String,
        is_broken: bool,
    },
    Response {
        status: u16,
        headers: Vec<(String, String)>,
    },
    /// WebSocket messages wait for the binding.
    Readable,
    Writable,
    /// The binding has taken no messages for too long.
    Stalled,
    /// The other server has vanished without ending the WebSocket.
    Broken,
    /// The payload has the WebSocket messages that the binding has not taken.
    Closed,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum WatchChange<'a> {
    /// The first snapshot is complete, except for these servers.
    Missing(Vec<&'a str>),
    IsChanged(bool),
    IsOver(bool),
}

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum ResponsePart {
    First { status: u16, headers: Value, more: bool },
    Next { more: bool },
    Failed { failed: bool },
}

/// A broadcast for a binding that selects the recipients itself. It is a list, because JavaScript parses one in half the time of an object.
pub(super) struct Broadcast<'a> {
    pub(super) receiver: u32,
    pub(super) kind: PayloadKind,
    pub(super) flags: u8,
    pub(super) rooms: &'a [&'a str],
    pub(super) except: &'a [&'a str],
    pub(super) socket: Option<&'a str>,
    pub(super) attachments: &'a [u32],
    /// Clients that came later do not get it.
    pub(super) before_us: u64,
    /// The offset, the clients for which it is held back and its number in the log, or `"direct"` for an encoded event of one replay session.
    pub(super) replay: Value,
}

impl Serialize for Broadcast<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { receiver, kind, flags, rooms, except, socket, attachments, before_us, replay } = self;
        (receiver, kind, flags, rooms, except, socket, attachments, before_us, replay).serialize(serializer)
    }
}

/// An event for the application.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "event", rename_all = "camelCase")]
pub(super) enum ClusterEvent<'a> {
    Join { id: &'a str, address: std::net::SocketAddr },
    State { id: &'a str, state: &'static str },
    Leave { id: &'a str },
    Lost { id: &'a str, messages: u64, outgoing: bool },
}

impl<'a> ClusterEvent<'a> {
    /// `None` for events that applications do not receive.
    pub(super) fn of(own: &'a NodeId, event: &'a Event) -> Option<Self> {
        Some(match event {
            Event::MemberJoined { id, addr, .. } | Event::MemberRestarted { id, addr, .. } => {
                Self::Join { id: id.as_str(), address: *addr }
            }
            Event::MemberState { id, state, .. } => Self::State { id: id.as_str(), state: state.name() },
            Event::MemberLeft { id, .. } => Self::Leave { id: id.as_str() },
            Event::Gap { peer, frames, outgoing, .. } => {
                Self::Lost { id: peer.as_str(), messages: *frames, outgoing: *outgoing }
            }
            // Each of the missed events may have been a gap.
            Event::Missed(events) => Self::Lost { id: own.as_str(), messages: *events, outgoing: false },
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_loss_is_reported_to_the_application() {
        let own = NodeId::new("a").unwrap();
        let gap = Event::Gap { peer: NodeId::new("b").unwrap(), frames: 3, numbers: 4..7, outgoing: false };
        let lost = |id, messages| Some(ClusterEvent::Lost { id, messages, outgoing: false });
        assert_eq!(ClusterEvent::of(&own, &gap), lost("b", 3));
        assert_eq!(ClusterEvent::of(&own, &Event::Missed(2)), lost("a", 2));
    }
}
