//! The adapter for Node.js. Socket.IO keeps its own clients and rooms there, and selects the recipients itself.

mod inbound;
mod leaves;
pub(super) mod presence;
pub(super) mod replay;
mod requests;

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::from_slice;
use smallvec::SmallVec;

use self::leaves::PendingLeaves;
use self::presence::cache::PresenceCache;
use self::requests::OpenRequests;
use super::queue::{PendingEvent, PendingJoin};
use super::responses::{Answers, QueueSink, Socket};
use super::{Queue, Result};
use crate::adapters::native::EmitError;
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::{InstanceId, NamespaceId};
use crate::engine::fan_out::FanOut;
use crate::engine::replay::offset::Offset;
use crate::engine::replay::{Publication, Source};
use crate::engine::rpc::call::Timeout;
use crate::engine::{Adapter, AdapterHandle, OutgoingRequest, Targets, everyone};
use crate::node::Node;
use crate::peers::peer::count;
use crate::quic::wire::acks::{NoAck, encode_ack};
use crate::quic::wire::events::{check_encoded, decode_value};
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{BroadcastHeader, EndStatus, Op, PayloadKind, RoomRecord, SocketRecord, parts};

/// The adapter for one namespace of a Socket.IO server. If several Socket.IO servers share a node, each treats the others as remote
/// servers.
pub struct Namespace {
    handle: AdapterHandle,
    /// The adapter's number in the binding. Messages to it begin with this number.
    receiver: u32,
    /// The event format, which depends on the Socket.IO server's parser.
    kind: PayloadKind,
    /// The id of the Socket.IO server.
    server: String,
    queue: Arc<Queue>,
    /// The origin in the offsets of replayable broadcasts from the binding.
    origin: OnceLock<InstanceId>,
    state: Arc<Mutex<NamespaceState>>,
    cache: Mutex<PresenceCache>,
    sessions: Arc<Mutex<replay::Sessions>>,
    leaves: Arc<Mutex<PendingLeaves>>,
    /// The thread on which this adapter is sending a request. A request that reaches it on that thread meanwhile is its own, and is
    /// ignored. Other threads of this process also send requests, for `POST /emit`.
    requesting_thread: Mutex<Option<ThreadId>>,
    /// When the namespace was opened, in active time.
    opened_ms: u64,
}

#[derive(Default)]
struct NamespaceState {
    /// Whether the namespace has left the cluster.
    is_closed: bool,
    clients: usize,
    rooms: HashSet<Arc<str>>,
    open: OpenRequests,
    /// The number of the last request or command.
    last: u32,
    /// The pending join commands and server events by number, each with the time from which its joins take effect. Until they finish, it
    /// is not known which rooms have clients.
    joins: HashMap<u32, (u64, PendingJoin)>,
    /// The server events among `joins`.
    events: HashMap<u32, PendingEvent>,
}

/// A message from the binding.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Command {
    Emit(Selector),
    /// A replayable broadcast, with the number from [`Namespace::stamp`].
    Publish(u64, Selector),
    /// A request or a command: its number (0 for a command), the timeout in milliseconds, the operation, its names, and the
    /// selected clients.
    #[serde(rename = "ask")]
    OutgoingRequest(u64, u64, Op, Vec<String>, Selector),
    /// A response to the request with this number: the responding socket, and the attachment lengths.
    Answer(u32, String, Vec<u32>),
    /// The handlers of the server event with this number have returned, and may still respond.
    Handled(u32),
    /// The request with this number is finished. The flag says whether it failed.
    End(u32, bool),
    /// A presence report for a subscribed room, and whether it includes client data.
    Present(String, bool),
}

#[derive(Deserialize)]
struct Selector {
    kind: PayloadKind,
    flags: u8,
    rooms: Vec<String>,
    except: Vec<String>,
    attachments: Vec<u32>,
    /// Restricts the request to this Socket.IO server.
    #[serde(default)]
    server: Option<String>,
    /// When the application issued the command, on the clock of [`Namespace::now_us`].
    #[serde(default)]
    at_us: Option<u64>,
    /// Whether this is a list whose caller has chosen no timeout.
    #[serde(default)]
    is_patient: bool,
}

impl Namespace {
    /// Adds a namespace to the cluster. `has_replay` enables replay for reconnecting clients. Fails if the path is invalid.
    pub fn open(
        node: &Node,
        ns: &str,
        server: &str,
        receiver: u32,
        is_binary: bool,
        has_replay: bool,
        queue: Arc<Queue>,
    ) -> Result<Arc<Self>> {
        if has_replay {
            node.engine().replay.keep()?;
        }
        let handle = AdapterHandle::kept(node.engine(), &NamespaceId::of_user(ns)?);
        handle.has_server(server, true);
        // Always, because `serverCount()` counts the servers that have the namespace.
        handle.has_namespace(true);
        count_servers(&handle, 1);
        let adapter = Arc::new(Self {
            opened_ms: handle.engine.router.clock.now_ms(),
            handle,
            receiver,
            kind: if is_binary { PayloadKind::SocketIoBytes } else { PayloadKind::SocketIoText },
            server: server.to_owned(),
            queue,
            origin: OnceLock::new(),
            state: Arc::default(),
            cache: Mutex::default(),
            sessions: Arc::default(),
            leaves: Arc::default(),
            requesting_thread: Mutex::default(),
        });
        if has_replay && !adapter.handle.others().is_empty() {
            adapter.use_own_origin();
        }
        adapter.handle.begin(Arc::<Self>::downgrade(&adapter));
        Ok(adapter)
    }

    /// Records that a room has a local client: since `since_us` if a command supplied that time, otherwise since now.
    pub fn join(&self, room: &str, since_us: Option<u64>) {
        let (mut state, room) = (self.state.lock(), Arc::<str>::from(room));
        if state.is_closed {
            return;
        }
        if state.rooms.insert(Arc::clone(&room)) {
            self.handle.joined(&room, true, since_us, None);
        } else {
            self.handle.engine.router.rooms.adjust(self.handle.ns.room(&room), 0, since_us);
        }
    }

    /// Records that a room has no local clients any more.
    pub fn leave(&self, room: &str) {
        let mut state = self.state.lock();
        if let Some(room) = state.rooms.take(room) {
            self.handle.left(&room, true, None);
        }
    }

    /// Subscribes this server to a room's messages, including those of the last 200 ms.
    pub fn hold(&self, room: &str) {
        self.join(room, Some(self.now_us().saturating_sub(200_000)));
    }

    /// Removes the namespace from the cluster, so that it receives no more messages. The binding can still send messages, because disconnect
    /// handlers may emit.
    pub fn close(&self) {
        let (NamespaceState { clients, rooms, joins, .. }, unbegun) = {
            let mut state = self.state.lock();
            if state.is_closed {
                return;
            }
            let closed = NamespaceState { is_closed: true, ..NamespaceState::default() };
            let mut before = std::mem::replace(&mut *state, closed);
            // The binding takes no further requests, but the handlers of an event that have returned may still respond.
            state.open = std::mem::take(&mut before.open);
            let unbegun =
                state.open.remove_if(|number, open| !open.is_event || before.events.contains_key(&number));
            (before, unbegun)
        };
        // Dropping the replies signals to the requesters that this server has finished.
        drop(unbegun);
        joins.values().for_each(|(since_us, _)| self.handle.engine.router.rooms.end_joins(*since_us));
        rooms.iter().for_each(|room| self.handle.left(room, true, None));
        self.close_cache();
        self.handle.has_namespace(false);
        if clients > 0 {
            self.handle.has_clients(false);
        }
        self.handle.has_server(&self.server, false);
        count_servers(&self.handle, -1);
        self.handle.end();
    }

    /// Sets the number of clients. Returns [`now_us`](Self::now_us), which the binding records as a client's connection time.
    pub fn set_clients(&self, clients: usize) -> u64 {
        let mut state = self.state.lock();
        let had_clients = std::mem::replace(&mut state.clients, clients) > 0;
        if had_clients != (clients > 0) && !state.is_closed {
            self.handle.has_clients(!had_clients);
        }
        self.now_us()
    }

    /// The current time on the clock of this server, in microseconds.
    pub fn now_us(&self) -> u64 {
        self.handle.engine.router.clock.now_us()
    }

    /// Whether the namespace may come into use.
    pub fn admit_first_client(&self) -> bool {
        self.handle.engine.adapters.admit(&self.handle.ns).is_ok()
    }

    /// The number of Socket.IO servers with this namespace, this one included.
    pub fn servers(&self) -> usize {
        self.handle.servers_elsewhere() + servers_here(&self.handle)
    }

    /// Checks whether other servers can accept a request or command from the binding. Called before local delivery, so that it reaches all
    /// servers or none.
    pub fn check(&self, header: &[u8], payload_len: usize) -> Result<()> {
        match from_slice(header)? {
            Command::OutgoingRequest(.., names, to) => {
                self.check_header(&names, &self.header(&to), payload_len)
            }
            Command::Emit(to) => self.check_broadcast(&self.header(&to), payload_len),
            _ => Ok(()),
        }
    }

    fn check_broadcast(&self, to: &BroadcastHeader<'_>, payload_len: usize) -> Result<()> {
        Ok(self
            .handle
            .engine
            .router
            .check_broadcast(&self.handle.ns, to, payload_len)
            .map_err(EmitError::from)?)
    }

    fn check_header(&self, names: &[String], to: &BroadcastHeader<'_>, payload_len: usize) -> Result<()> {
        let names: SmallVec<&str, 1> = names.iter().map(String::as_str).collect();
        let checked = self.handle.engine.router.check(to, &names, payload_len);
        Ok(checked.map_err(EmitError::from)?)
    }

    /// Executes a message from the binding. Must be called in the server's runtime. After an error, nothing was done.
    pub fn execute(&self, header: &[u8], payload: &Bytes) -> Result<()> {
        let engine = &self.handle.engine;
        match from_slice(header)? {
            Command::Emit(to) => self.publish(Source::Unkept, &to, payload)?,
            Command::Publish(number, to) => {
                let published =
                    self.publish(Source::Numbered(Offset { origin: self.origin(), number }), &to, payload);
                engine.replay.release_stamp(number);
                published?;
            }
            Command::OutgoingRequest(id, timeout_ms, op, names, to) => {
                let (at_us, is_patient, to) = (to.at_us, to.is_patient, self.header(&to));
                // A request has its own error.
                self.check_header(&names, &to, payload.len()).inspect_err(|_| {
                    if id == 0 {
                        self.unsent(None);
                    }
                })?;
                let names = names.iter().map(String::as_str).collect();
                let targets = to.server.map_or(Targets::All, Targets::SocketIoServer);
                let request =
                    OutgoingRequest { op, names, to, targets, here: !self.handle.others().is_empty() };
                *self.requesting_thread.lock() = Some(thread::current().id());
                let sent = if id == 0 {
                    engine.rpc.command_at(at_us.unwrap_or_else(|| self.now_us()), request, payload);
                    Ok(())
                } else {
                    let answers =
                        Answers { op, is_application_event: op.is_application_event(&request.names) };
                    let sink = || QueueSink::new(engine, &self.queue, id, answers);
                    let time = Duration::from_millis(timeout_ms);
                    let timeout = if is_patient { Timeout::of_list(time) } else { time.into() };
                    engine.rpc.request_into(sink, || (), request, timeout, payload)
                };
                *self.requesting_thread.lock() = None;
                sent?;
            }
            Command::Answer(to, socket, attachments) => {
                let result = self.respond(to, &socket, &attachments, payload);
                if result.is_err()
                    && let Some(open) = self.state.lock().open.get(to)
                {
                    open.reply.end_as(EndStatus::Failed);
                }
                result?;
            }
            Command::Handled(number) => self.end_joins(&mut self.state.lock(), number),
            Command::End(to, failed) => self.end(to, failed.then_some(EndStatus::Failed)),
            Command::Present(room, has_data) => self.apply_report(&room, has_data, payload)?,
        }
        Ok(())
    }

    /// Sends a broadcast that the binding has delivered to its own clients.
    fn publish(&self, source: Source, to: &Selector, payload: &Bytes) -> Result<()> {
        let (engine, ns, header) = (&self.handle.engine, &self.handle.ns, self.header(to));
        self.check_broadcast(&header, payload.len()).inspect_err(|_| {
            if header.flags & VOLATILE == 0 {
                self.unsent(Some(&to.rooms));
            }
        })?;
        let (rooms, others) = (engine.router.event_rooms(ns, &to.rooms), self.handle.others());
        let publication =
            Publication { source, ns, route: &rooms, header: &header, payload, fan_out: FanOut::LocalFirst };
        engine.replay.publish(publication, |mut gate| {
            others.iter().for_each(|other| other.deliver(&header, payload, None, gate.as_deref_mut()));
        });
        Ok(())
    }

    fn respond(&self, to: u32, socket: &str, attachments: &[u32], payload: &Bytes) -> Result<()> {
        let open = self.state.lock().open.get(to).map(|open| (open.op, open.kind, open.reply.clone()));
        let Some((op, kind, reply)) = open else { return Ok(()) };
        match op {
            Op::Deliver => {
                // Without a payload, the client did not acknowledge in time.
                let ack = if payload.is_empty() {
                    Err(NoAck::Timeout)
                } else {
                    Ok(decode_value(kind, attachments, payload)?)
                };
                // A Socket.IO v2 client can have an id that Rust servers cannot parse. Its acknowledgement still counts.
                reply.send(encode_ack((socket.parse().unwrap_or_default(), ack))?);
            }
            Op::Count => reply.respond_with(&from_slice::<u64>(payload)?),
            Op::Rooms => reply.respond_with_list(parts::<String>(from_slice(payload)?)),
            Op::RoomSizes => reply.respond_with_list(parts::<RoomRecord>(from_slice(payload)?)),
            Op::Sockets => {
                let record = |Socket { id, server, rooms, data }| SocketRecord {
                    id,
                    server,
                    rooms,
                    data: SocketRecord::limited(String::as_bytes(&data)),
                };
                let sockets = from_slice::<Vec<Socket>>(payload)?.into_iter().map(record).collect();
                reply.respond_with_list(parts(sockets));
            }
            _ => reply.send(payload.clone()),
        }
        Ok(())
    }

    fn end_joins(&self, state: &mut NamespaceState, number: u32) {
        state.events.remove(&number);
        if let Some((since_us, _)) = state.joins.remove(&number) {
            self.handle.engine.router.rooms.end_joins(since_us);
        }
    }

    fn end(&self, number: u32, status: Option<EndStatus>) {
        self.leaves.lock().remove(number);
        let mut state = self.state.lock();
        self.end_joins(&mut state, number);
        let Some(open) = state.open.remove(number) else { return };
        if let Some(status) = status {
            open.reply.end_as(status);
        }
        open.reply.finish();
    }

    fn header<'a>(&'a self, to: &'a Selector) -> BroadcastHeader<'a> {
        let names = |names: &'a [String]| names.iter().map(String::as_str).collect();
        let attachments = SmallVec::from(&to.attachments[..]);
        BroadcastHeader {
            kind: to.kind,
            flags: to.flags,
            rooms: names(&to.rooms),
            except: names(&to.except),
            server: to.server.as_deref(),
            attachments,
            ..everyone(self.handle.ns.path(), to.kind)
        }
    }

    /// Whether an event from another server would disconnect the clients here. Such an event is counted as dropped.
    fn is_reserved(&self, kind: PayloadKind, payload: &[u8]) -> bool {
        let is_reserved = check_encoded(kind, payload).is_err();
        self.count_missed(is_reserved);
        is_reserved
    }

    /// Counts a message for local clients as lost if `is_dropped` is set.
    fn count_missed(&self, is_dropped: bool) {
        let is_missed = is_dropped && self.clients() > 0;
        count(&self.handle.engine.router.counters.client_drops, is_missed.into());
    }
}

/// Advertises how many Socket.IO servers on this node have the namespace. The node joins one room for each server after the first: see
/// [`AdapterHandle::node_with`].
fn count_servers(handle: &AdapterHandle, change: i32) {
    let count = servers_here(handle);
    if count > 1 {
        handle.engine.router.rooms.adjust(handle.node_with(count), change, None);
    }
}

/// The number of Socket.IO servers with the namespace on this node, including this adapter's. `POST /emit` briefly has an adapter too,
/// which does not count.
fn servers_here(handle: &AdapterHandle) -> usize {
    let is_server = |other: &&Arc<dyn Adapter>| (&***other as &dyn Any).is::<Namespace>();
    handle.others().iter().filter(is_server).count() + 1
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.close();
        let unanswered = self.state.lock().open.remove_if(|_, _| true);
        unanswered.iter().for_each(|open| open.reply.end_as(EndStatus::Failed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bridge::queue::tests::headers;
    use crate::engine::tests::{Wire, server};

    fn queue() -> Arc<Queue> {
        Queue::new(usize::MAX, || ())
    }

    /// Otherwise the clients would miss broadcasts from other servers until the binding has executed the command.
    #[tokio::test]
    async fn a_join_takes_effect_from_the_time_of_its_command() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let queue = queue();
        let _adapter = Namespace::open(&node, "/", "io", 1, false, false, Arc::clone(&queue)).unwrap();
        node.namespace("/").unwrap().all().join("room").unwrap();
        let clock = &node.engine().router.clock;
        let command = &headers(&queue)[0];
        assert!(command["sinceUs"].as_u64().unwrap() <= clock.now_us());
    }

    /// A handler that responds late must not make the other servers retain their broadcasts until then.
    #[tokio::test]
    async fn a_server_event_counts_as_a_join_until_its_handlers_have_returned() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let sender = Namespace::open(&node, "/", "a", 1, false, false, queue()).unwrap();
        let receiver = Namespace::open(&node, "/", "b", 2, false, false, queue()).unwrap();
        let all = r#"{"kind":"SocketIoText","flags":2,"rooms":[],"except":[],"attachments":[]}"#;
        for name in ["invite", r"\u0000internal"] {
            let event = format!(r#"{{"ask":[0,0,"ServerEvent",["{name}"],{all}]}}"#);
            sender.execute(event.as_bytes(), &Bytes::from_static(b"null")).unwrap();
        }
        assert_eq!(receiver.state.lock().joins.len(), 1);
        receiver.execute(br#"{"handled":1}"#, &Bytes::new()).unwrap();
        assert!(receiver.state.lock().joins.is_empty());
        assert!(receiver.state.lock().open.get(1).is_some());
    }

    #[tokio::test]
    async fn a_server_event_beyond_the_limits_does_not_reach_the_binding() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let sender = Namespace::open(&node, "/", "a", 1, false, false, queue()).unwrap();
        let receiver = Namespace::open(&node, "/", "b", 2, false, false, queue()).unwrap();
        let all = r#"{"kind":"SocketIoText","flags":2,"rooms":[],"except":[],"attachments":[]}"#;
        for (names, payload, arrived) in [
            (r#""connection""#, "1".into(), 0),
            (r#""many","2""#, format!("{:?}", vec![0; 400_000]), 0),
            (r#""deep""#, "[".repeat(5000) + &"]".repeat(5000), 0),
            (r#""few","2""#, "[1,2]".into(), 1),
        ] {
            let event = format!(r#"{{"ask":[0,0,"ServerEvent",[{names}],{all}]}}"#);
            sender.execute(event.as_bytes(), &Bytes::from(payload)).unwrap();
            assert_eq!(receiver.state.lock().last, arrived, "{names}");
        }
    }

    #[tokio::test]
    async fn rooms_that_a_server_event_may_join_take_only_a_part_of_the_queue() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let small = Queue::new(40_000, || ());
        let sender = Namespace::open(&node, "/", "a", 1, false, false, queue()).unwrap();
        let receiver = Namespace::open(&node, "/", "b", 2, false, false, Arc::clone(&small)).unwrap();
        let chat = Namespace::open(&node, "/chat", "b", 3, false, false, Arc::clone(&small)).unwrap();
        let all = r#"{"kind":"SocketIoText","flags":2,"rooms":[],"except":[],"attachments":[]}"#;
        let event = format!(r#"{{"ask":[0,0,"ServerEvent",["invite"],{all}]}}"#);
        sender.execute(event.as_bytes(), &Bytes::from_static(b"null")).unwrap();

        let mut header = BroadcastHeader { kind: PayloadKind::SocketIoText, ..BroadcastHeader::default() };
        header.rooms.push("empty");
        let payload = Bytes::from(format!(r#"["said","{}"]"#, "x".repeat(1000)));
        for adapter in [&chat, &receiver] {
            for _ in 0..100 {
                Adapter::deliver(&**adapter, &header, &payload, None, None);
            }
            assert!(!small.has_spare_space() && !small.is_full());
        }
        receiver.execute(br#"{"handled":1}"#, &Bytes::new()).unwrap();
        assert!(!small.has_pending_events());
    }

    /// The name of the room could be the id of a socket on a Rust server.
    #[tokio::test]
    async fn an_event_to_a_room_with_16_characters_goes_to_servers_with_members_only() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let elsewhere = ["with-member", "without"].map(|id| server(id, 9, 9));
        let adapter = Namespace::open(&node, "/", "io", 1, false, false, queue()).unwrap();
        let handles =
            elsewhere.each_ref().map(|engine| AdapterHandle::new(engine, &adapter.handle.ns).unwrap());
        handles.iter().for_each(|handle| handle.has_clients(true));
        handles[0].joined(&"general-chat-001".into(), true, None, None);
        let wires = elsewhere.each_ref().map(|engine| Wire::new(node.engine(), engine));
        wires.iter().for_each(|wire| wire.sync_rooms(1));
        let emit = r#"{"emit":{"kind":"SocketIoText","flags":2,"rooms":["general-chat-001"],"except":[],"attachments":[]}}"#;
        adapter.execute(emit.as_bytes(), &Bytes::from_static(br#"["said"]"#)).unwrap();
        assert_eq!(wires.each_ref().map(|wire| wire.carry(0)), [1, 0]);
    }

    #[tokio::test]
    async fn a_command_from_another_thread_is_not_mistaken_for_the_adapters_own() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let requester = queue();
        let native = node.namespace("/").unwrap();
        // While its first message is being queued, another thread disconnects all clients.
        let other = Queue::new(usize::MAX, move || {
            thread::scope(|scope| _ = scope.spawn(|| native.all().disconnect().unwrap()))
        });
        let open = |receiver: u32, queue: &Arc<Queue>| {
            let queue = Arc::clone(queue);
            Namespace::open(&node, "/", &receiver.to_string(), receiver, false, false, queue).unwrap()
        };
        let (adapter, _other) = (open(1, &requester), open(2, &other));
        let all = r#"{"kind":"SocketIoText","flags":2,"rooms":[],"except":[],"attachments":[]}"#;
        let leave = format!(r#"{{"ask":[0,0,"Leave",["room"],{all}]}}"#);
        adapter.execute(leave.as_bytes(), &Bytes::new()).unwrap();

        let ops = |queue| headers(queue).iter().map(|it| it["request"]["op"].clone()).collect::<Vec<_>>();
        assert_eq!(ops(&other), ["Leave", "Disconnect"]);
        assert_eq!(ops(&requester), ["Disconnect"]);
    }
}
