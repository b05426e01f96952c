//! Replay for Node.js.
//!
//! Replayed messages and control events go through the binding's queue, in order with broadcasts from other servers. The binding delivers
//! its own broadcasts before the engine sees them, so it has a small gate for these: it holds them back until it reads that a room's gate
//! has opened, and then [takes](ReplaySession::take_local) the ones logged in the meantime.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use socketioxide_core::Value;

use super::Namespace;
use super::leaves::PendingLeaves;
use crate::base::hash::HashMap;
use crate::base::ids::{Incarnation, InstanceId, NodeId, RoomKey};
use crate::bridge::messages::{Broadcast, Message};
use crate::bridge::queue::{Queue, encode};
use crate::engine::replay::ResumeRequest;
use crate::engine::replay::offset::origin_name;
use crate::engine::replay::{LogEntry, Overflow, ReplayTarget, RoomName, Session, SessionId, Unread};
use crate::engine::{Gate, Incomplete};
use crate::quic::wire::events::encode_value;
use crate::quic::wire::flags::BROADCAST;
use crate::quic::wire::{BroadcastHeader, PayloadKind};

/// A timestamp after any client's connection time, because the binding drops messages that predate the connection. This is JavaScript's
/// largest safe integer.
const ALWAYS_US: u64 = (1 << 53) - 1;
/// The flow control window of a replay: the bytes that the binding may buffer for a client in addition to what its transport is writing.
/// `lib/replay/session.ts` returns credit in halves of the window.
const WINDOW_BYTES: usize = 128 << 10;

/// The replay session of a socket in Node.js.
pub struct ReplaySession {
    session: Session,
    target: Target,
    all: Arc<Mutex<Sessions>>,
    /// Whether broadcasts to the whole namespace were gated at the start.
    pub is_gated: bool,
}

/// The sessions of a namespace, for the recipients of a dropped message that the engine's room index lacks.
#[derive(Default)]
pub(super) struct Sessions {
    /// By [`short_id`].
    ids: HashMap<Box<str>, Vec<SessionId>>,
    /// When the queue last dropped a broadcast while it held a join command or a server event.
    dropped_us: Option<u64>,
}

/// The engine's view of a socket.
#[derive(Clone)]
struct Target {
    queue: Arc<Queue>,
    receiver: u32,
    kind: PayloadKind,
    origin: InstanceId,
    id: Arc<str>,
    /// The bytes that were sent, and that the binding has not credited yet.
    unwritten: Arc<AtomicUsize>,
    leaves: Arc<Mutex<PendingLeaves>>,
    reader: Arc<Mutex<Reader>>,
}

/// How far the binding has read the queue.
#[derive(Default)]
struct Reader {
    /// The number of the last broadcast that it had read at the client's last leave or disconnect.
    last_broadcast: u64,
    /// For each unread direct record of the client, its message if that is from the log. The window bounds them.
    records: VecDeque<Option<Arc<LogEntry>>>,
}

impl Namespace {
    /// The origin in the offsets that the binding creates.
    pub fn origin_name(&self) -> String {
        origin_name(self.origin())
    }

    /// Reserves the number of the next replayable broadcast, which the binding must then publish.
    pub fn stamp(&self) -> u64 {
        self.handle.engine.replay.reserve_stamp()
    }

    /// Records a broadcast from a source without replay. An empty `rooms` means the whole namespace.
    pub fn unkept(&self, rooms: &[String]) {
        self.handle.engine.replay.record_unkept(&self.handle.ns, &borrowed(rooms));
    }

    /// Reports a message that other servers do not get: a broadcast to these rooms, or else a command.
    pub fn unsent(&self, rooms: Option<&[String]>) {
        let engine = &self.handle.engine;
        if let Some(rooms) = rooms {
            engine.replay.on_unsent(&self.handle.ns, &borrowed(rooms));
        }
        engine.router.fail_flushes(&engine.router.id);
    }

    /// Reports a broadcast to these rooms that the binding's parser could not read.
    pub fn unreadable(&self, rooms: &[String]) {
        self.handle.engine.replay.on_unreadable(&self.handle.ns, &borrowed(rooms));
    }

    /// Begins the session of a socket. `field` is `auth.roomcast` in JSON. `None` if the client is served without replay.
    pub fn session(&self, id: &str, field: &str) -> Option<ReplaySession> {
        let field = serde_json::from_str(field).unwrap_or_else(|_| ResumeRequest::unreadable_field());
        let (queue, receiver) = (Arc::clone(&self.queue), self.receiver);
        let target = Target {
            queue,
            receiver,
            kind: self.kind,
            origin: self.origin(),
            id: id.into(),
            unwritten: Arc::default(),
            leaves: Arc::clone(&self.leaves),
            reader: Arc::default(),
        };
        let (session, is_gated) =
            Session::open(&self.handle.engine.replay, &self.handle.ns, id, &field, Box::new(target.clone()))?;
        self.sessions.lock().ids.entry(short_id(id).into()).or_default().push(session.id);
        Some(ReplaySession { session, target, all: Arc::clone(&self.sessions), is_gated })
    }

    /// A pending join may lack a broadcast. If its client has replay, it is told.
    pub(super) fn note_drop_before_join(&self) {
        self.sessions.lock().dropped_us = Some(self.now_us());
    }

    /// The queue had no space for a broadcast.
    pub(super) fn on_overflow(&self, header: &BroadcastHeader<'_>, mut gate: Option<&mut Gate<'_>>) {
        // The first session sets it.
        let Some(local) = self.origin.get() else { return };
        if self.queue.has_pending_events() || !self.state.lock().joins.is_empty() {
            self.note_drop_before_join();
        }
        if let Some(gate) = &mut gate {
            gate.defer(*local);
        }
        let socket = header.socket.filter(|_| header.rooms.is_empty() && header.flags & BROADCAST == 0);
        let direct: Vec<_> = {
            let sessions = self.sessions.lock();
            let names = header.rooms.iter().copied().chain(socket);
            names.filter_map(|name| sessions.ids.get(short_id(name))).flatten().copied().collect()
        };
        let overflow = Overflow { number: self.queue.overflow(), reason: Incomplete::Lost };
        self.handle.engine.replay.on_overflow(&self.handle.ns, header, &direct, gate, overflow);
    }

    /// Gives this Socket.IO server its own origin. Its clients get messages from the other servers on this node later than its own, so a
    /// single cursor entry cannot cover both.
    pub(super) fn use_own_origin(&self) {
        if let Ok(id) = NodeId::new(&*self.server) {
            let _ = self.origin.set(InstanceId::new(&id, Incarnation(0)));
        }
    }

    pub(super) fn origin(&self) -> InstanceId {
        *self.origin.get_or_init(|| self.handle.engine.replay.origin())
    }
}

impl ReplaySession {
    /// Reports that the client has received its CONNECT packet. If the gate of the whole namespace opens at once, returns the broadcasts
    /// that the client has missed there, as records.
    pub fn connected(&self) -> Option<Vec<(String, Bytes)>> {
        Some(self.session.connected()?.into_iter().map(|event| self.target.record(event)).collect())
    }

    /// Reports that the connection handlers have ended. Returns records like [`connected`](Self::connected).
    pub fn admitted(&self) -> Option<Vec<(String, Bytes)>> {
        Some(self.session.admitted()?.into_iter().map(|event| self.target.record(event)).collect())
    }

    /// The client is about to join rooms, now or since a time of [`Namespace::now_us`].
    pub fn join(&self, rooms: Vec<String>, since_us: Option<u64>) {
        let rooms = names(rooms);
        self.session.join(&rooms, since_us);
        if since_us.is_some() && since_us <= self.all.lock().dropped_us {
            self.session.report_overflow(&rooms);
        }
    }

    /// The client is about to join rooms, and requests a replay from the Unix time `since_ms` on. If the replay is incomplete, the request
    /// `id` ends with the reason in `missing`. Returns the gated rooms.
    pub fn rejoin(&self, id: u64, rooms: Vec<String>, since_ms: Option<u64>) -> Vec<String> {
        let queue = Arc::clone(&self.target.queue);
        let since = since_ms.and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms)));
        let gated = self.session.rejoin(&names(rooms), since, move |verdict| {
            let missing = Vec::from_iter(verdict.err().map(|reason| reason.name()));
            queue.put(&Message::Done { answer_to: id, missing: &missing, failures: &[], error: None }, &[]);
        });
        gated.into_iter().flatten().map(|room| room.to_string()).collect()
    }

    /// Reports that a join has been announced to the cluster.
    pub fn joined(&self, rooms: Vec<String>) {
        self.session.joined(&names(rooms));
    }

    /// The client leaves a room, or would if it were a member. Returns whether it must discard a ticket. `last_broadcast` is the number
    /// of the last kept broadcast that the binding has read.
    pub fn left(&self, room: String, last_broadcast: u64, is_disconnecting: bool) -> bool {
        self.target.reader.lock().last_broadcast = last_broadcast;
        self.session.leave(&[Some(room.into())], is_disconnecting)
    }

    /// The records that the binding writes before it disconnects the client. `last_broadcast` is as in [`left`](Self::left).
    pub fn take_held(&self, last_broadcast: u64) -> Vec<(String, Bytes)> {
        self.target.reader.lock().last_broadcast = last_broadcast;
        self.session
            .before_disconnect()
            .into_iter()
            .flatten()
            .map(|event| self.target.record(event))
            .collect()
    }

    /// Reports that the binding has read one of the client's direct records from the queue.
    pub fn read(&self) {
        let records = &mut self.target.reader.lock().records;
        records.pop_front();
        if records.is_empty() {
            records.shrink_to_fit();
        }
    }

    /// The binding's own broadcasts that the client has missed since the gates of these rooms opened, as records. `None` is the whole
    /// namespace.
    pub fn take_local(&self, rooms: Vec<Option<String>>) -> Vec<(String, Bytes)> {
        let rooms: Vec<RoomName> = rooms.into_iter().map(|room| room.map(Arc::from)).collect();
        self.session.take_local(&rooms).into_iter().map(|event| self.target.record(event)).collect()
    }

    /// The record with the tickets of new memberships, which the binding writes before anything else.
    pub fn take_new_tickets(&self) -> Option<(String, Bytes)> {
        self.session.take_new_tickets().map(|event| self.target.record(event))
    }

    /// Reports a replayed message that the binding's parser could not read.
    pub fn unreadable(&self) {
        self.session.report_unreadable();
    }

    /// Returns flow control credit: this many bytes of direct records have reached the transport.
    pub fn written(&self, bytes: usize) {
        let rest = |unwritten: usize| Some(unwritten.saturating_sub(bytes));
        let _ = self.target.unwritten.try_update(Ordering::Relaxed, Ordering::Relaxed, rest);
    }

    /// Ends the session, because the socket has disconnected.
    pub fn close(&self) {
        self.session.close();
    }
}

impl Drop for ReplaySession {
    fn drop(&mut self) {
        let all = &mut self.all.lock().ids;
        let name = short_id(&self.target.id);
        // Connection state recovery reuses the id of a socket.
        if let Some(ids) = all.get_mut(name) {
            ids.retain(|id| *id != self.session.id);
            if ids.is_empty() {
                all.remove(name);
            }
        }
    }
}

impl Target {
    /// The header and payload of a fully encoded event for this socket.
    fn record(&self, event: Value) -> (String, Bytes) {
        let (payload, attachments) = encode_value(event);
        let header = Broadcast {
            receiver: self.receiver,
            kind: self.kind,
            flags: 0,
            rooms: &[&self.id],
            except: &[],
            socket: None,
            attachments: &attachments,
            before_us: ALWAYS_US,
            replay: "direct".into(),
        };
        (encode(&header), payload)
    }

    fn has_space(&self) -> bool {
        self.unwritten.load(Ordering::Relaxed) < WINDOW_BYTES && !self.queue.is_full()
    }
}

impl ReplayTarget for Target {
    fn kind(&self) -> PayloadKind {
        self.kind
    }

    fn send(&self, event: Value, is_control: bool) -> bool {
        (is_control || self.has_space()) && self.send_anyway(None, event)
    }

    fn send_replayed(&self, entry: &Arc<LogEntry>, event: Value) -> bool {
        self.has_space() && self.send_anyway(Some(entry), event)
    }

    fn send_anyway(&self, entry: Option<&Arc<LogEntry>>, event: Value) -> bool {
        let (header, payload) = self.record(event);
        self.unwritten.fetch_add(payload.len(), Ordering::Relaxed);
        self.reader.lock().records.push_back(entry.cloned());
        self.queue.append(&header, &payload, usize::MAX)
    }

    fn unread(&self) -> Unread {
        let reader = self.reader.lock();
        Unread { after: reader.last_broadcast, replayed: reader.records.iter().flatten().cloned().collect() }
    }

    fn may_have_left(&self, room: RoomKey, by_ms: i64) -> bool {
        self.leaves.lock().has(room.0, by_ms)
    }

    fn opens_envelopes(&self) -> bool {
        true
    }

    fn local_origin(&self) -> Option<InstanceId> {
        Some(self.origin)
    }

    fn opened(&self, rooms: &[RoomName]) {
        let rooms: Vec<_> = rooms.iter().map(Option::as_deref).collect();
        self.queue.put(&Message::Opened { receiver: self.receiver, client: &self.id, opened: &rooms }, &[]);
    }
}

/// The id of a socket as Rust servers know it.
fn short_id(id: &str) -> &str {
    id.get(..16).unwrap_or(id)
}

fn borrowed(rooms: &[String]) -> Vec<&str> {
    rooms.iter().map(String::as_str).collect()
}

fn names(rooms: Vec<String>) -> Vec<RoomName> {
    rooms.into_iter().map(|room| Some(room.into())).collect()
}
