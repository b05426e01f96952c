//! Requests to other servers, which have responses, and commands, which have none.
//!
//! A request is one frame to each server. Each server sends any number of responses, then one [`Header::End`]. If a server is absent before
//! that, [`debt`] decides whether the request waits for it, does without it, or has failed. Responses use credit-based flow control: the
//! requester grants credit as it consumes them, which applies backpressure to the responders and bounds the responses in memory.

pub(crate) mod awaited_acks;
pub(crate) mod call;
pub(crate) mod debt;
pub(crate) mod fan_in;
mod handlers;
pub(crate) mod missing;
mod open;
pub(crate) mod reply;
mod requester;
pub(crate) mod responses;
pub(crate) mod server_events;
#[cfg(feature = "bridge")]
mod timers;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Semaphore;

use self::call::Call;
use self::handlers::Handlers;
use self::missing::{Missing, MissingReason};
use self::open::{Class, OpenRequests};
pub(crate) use self::reply::Reply;
use self::reply::{MAX_PARTS, Serving};
use self::server_events::ServerEvents;
use crate::base::event::DropReason;
use crate::base::ids::{NamespaceId, NodeId, PeerSlot, RoomKey};
use crate::engine::router::{Pushes, Receipt, Router};
use crate::engine::stats::counters::Warning;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::flags::{BROADCAST, VOLATILE};
use crate::quic::wire::{
    BroadcastHeader, EndStatus, Frame, FrameError, Header, Names, Op, PayloadKind, RequestHeader,
};
use crate::rooms::Scope;
use crate::rooms::late_join::JOIN_GRACE_US;
use crate::rooms::routes::{Members, Selector};

/// Added to the timeout for client acknowledgements. The clients' servers apply the timeout, and their last responses need time to arrive.
pub(super) const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// The credit for responses other than acknowledgements, for example parts of a list.
pub(super) const CREDIT: u32 = 16;
/// The namespace in which each Socket.IO server has a room with its id. So a request to one server is routed like a message to a room.
/// Socket.IO paths begin with `/`, so they cannot clash with it.
const SERVERS: &str = "!server";
/// The default of [`RequestsConfig::timeout`].
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default of `max_requests`. Flushes and replay have a separate limit, which is never below this value. Beyond it, they wait.
const DEFAULT_MAX_REQUESTS: usize = 16_384;

/// Limits for requests to other servers.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RequestsConfig {
    /// How long a request waits for responses if the call has no timeout of its own. Default is 5 s. After this time, servers that have not
    /// responded count as missing. Unless it is below the default, an outage of a server extends it for lists and counts: see
    /// [`Selection::timeout`](crate::Selection::timeout).
    pub timeout: Duration,
    /// The maximum number of concurrent outgoing requests, and of incoming ones. Default is 16,384. Further requests fail. Emits with
    /// acknowledgements count separately: at their limit, the room or client with the most stops waiting for its oldest one. A value below the
    /// default also limits the server events that are handled concurrently. Cost: about 300 bytes per request, plus the memory of queued
    /// responses and of handlers.
    pub max_requests: usize,
    /// The maximum size of the data that can be set for a client, in bytes. Default is 16,384. Cost: the memory for this data.
    pub max_data_bytes: usize,
}

impl Default for RequestsConfig {
    fn default() -> Self {
        Self { timeout: DEFAULT_TIMEOUT, max_requests: DEFAULT_MAX_REQUESTS, max_data_bytes: 16 << 10 }
    }
}

/// The other servers that a request is for.
#[derive(Clone, Copy)]
pub(crate) enum Targets<'a> {
    Nobody,
    /// The server on which the Socket.IO server with this id runs.
    SocketIoServer(&'a str),
    /// All servers, including those without the namespace.
    All,
    /// The servers with these ids. The id of this server is ignored.
    Servers(&'a [NodeId]),
    /// One server incarnation.
    Instance(&'a Arc<Peer>),
}

/// A request or a command.
pub(crate) struct OutgoingRequest<'a> {
    pub(crate) op: Op,
    /// The rooms to join or to leave, or the name of a server event.
    pub(crate) names: Names<'a>,
    /// The selected clients.
    pub(crate) to: BroadcastHeader<'a>,
    pub(crate) targets: Targets<'a>,
    /// Whether the request is for this server, too.
    pub(crate) here: bool,
}

impl<'a> OutgoingRequest<'a> {
    /// A request or a command for all clients of a namespace on one server incarnation. `None` stands for this server.
    pub(super) fn to_instance(op: Op, ns: &'a str, peer: Option<&'a Arc<Peer>>) -> Self {
        let (names, to) = (SmallVec::new(), everyone(ns, PayloadKind::Native));
        Self { op, names, to, targets: peer.map_or(Targets::Nobody, Targets::Instance), here: peer.is_none() }
    }
}

/// A request or a command as its handler receives it.
pub(crate) struct Request<'a, 'h> {
    /// The requester.
    pub(crate) from: &'a NodeId,
    pub(crate) header: &'a RequestHeader<'h>,
    pub(crate) payload: &'a Bytes,
    /// Clients that join through this request count as members since this time, on the local clock. `None` stands for the current time.
    pub(crate) since_us: Option<u64>,
    /// The send time, set for a command and for any other request that arrives late. Clients that connected or joined the selected rooms
    /// later are excluded.
    pub(crate) late_us: Option<u64>,
}

/// The outgoing and incoming requests in flight.
pub(crate) struct Rpc {
    pub(crate) router: Arc<Router>,
    pub(crate) config: RequestsConfig,
    /// For this long after its last sign of life, a server gets all messages when it returns.
    longest_outage: Duration,
    pub(crate) handlers: Handlers,
    pub(crate) server_events: ServerEvents,
    /// The id of the last outgoing request.
    last_id: AtomicU64,
    /// The outgoing requests that wait for responses, by id.
    pub(super) pending: Mutex<OpenRequests<u64, Arc<Call>>>,
    #[cfg(feature = "bridge")]
    timers: timers::Timers,
    pub(super) serving: Serving,
    /// Limits the list parts that wait to be sent: see [`MAX_PARTS`].
    pub(super) list_parts: Arc<Semaphore>,
    evictions: Warning,
    rejections: Warning,
    omissions: Warning,
    invalid_events: Warning,
}

impl Rpc {
    pub(super) fn new(router: Arc<Router>, config: RequestsConfig, longest_outage: Duration) -> Arc<Self> {
        Arc::new(Self {
            router,
            longest_outage,
            handlers: Handlers::default(),
            server_events: ServerEvents::new(config.max_requests),
            last_id: AtomicU64::new(0),
            pending: Mutex::new(OpenRequests::new(config.max_requests)),
            #[cfg(feature = "bridge")]
            timers: timers::Timers::default(),
            serving: Serving::new(config.max_requests),
            evictions: Warning::default(),
            rejections: Warning::default(),
            omissions: Warning::default(),
            invalid_events: Warning::default(),
            list_parts: Arc::new(Semaphore::new(MAX_PARTS as usize)),
            config,
        })
    }

    /// Checks that a request fits into a frame, if it is for other servers: see [`Router::check`].
    pub(crate) fn check(&self, outgoing: &OutgoingRequest<'_>, payload_len: usize) -> Result<(), FrameError> {
        if matches!(outgoing.targets, Targets::Nobody) {
            return Ok(());
        }
        self.router.check(&outgoing.to, &outgoing.names, payload_len)
    }

    /// Sends a command. It has no responses.
    pub(crate) fn command(self: &Arc<Self>, outgoing: OutgoingRequest<'_>, payload: &Bytes) -> Receipt {
        self.command_at(self.router.clock.now_us(), outgoing, payload)
    }

    /// Sends a command that the user issued at `at_us`. It excludes clients that have connected, or joined the selected rooms, since then.
    pub(crate) fn command_at(
        self: &Arc<Self>,
        at_us: u64,
        outgoing: OutgoingRequest<'_>,
        payload: &Bytes,
    ) -> Receipt {
        let OutgoingRequest { op, names, to, targets, here } = outgoing;
        let header = RequestHeader { id: 0, op, timeout_ms: 0, credit: 0, at_us, names, to };
        let is_message = self.count_message(&header, targets);
        if !matches!(targets, Targets::Nobody) {
            self.handlers.note_command(&header, at_us);
        }
        if here {
            self.receive(None, &header, payload, None);
        }
        if let (Some(retention), Targets::All, true) = (&self.router.retention, targets, is_message)
            && let Ok(frame) = self.encode(header.clone(), payload)
        {
            let receipt = retention.send(&self.router, frame, false);
            self.router.free_memory();
            return receipt;
        }
        let _early = (is_message && matches!(targets, Targets::All))
            .then(|| self.router.retain_early(|| self.encode(header.clone(), payload).ok()));
        let (peers, missing) = self.select(targets);
        let targeted = peers.len() + missing.len();
        let gone = missing.into_iter().map(|missing| (missing.node, DropReason::PeerGone));
        let dropped = self.push(&peers, header, payload);
        let dropped = dropped.into_iter().map(|(peer, reason)| (peer.id.clone(), reason));
        let dropped: Vec<_> = gone.chain(dropped).collect();
        Receipt { targeted, queued: targeted - dropped.len(), dropped }
    }

    /// Counts a request if it is a non-volatile message for other servers, and returns whether it is. An evicted peer has no queue, so its
    /// loss is computed from this count.
    fn count_message(&self, header: &RequestHeader<'_>, targets: Targets<'_>) -> bool {
        let is_counted = header.is_message()
            && header.to.flags & VOLATILE == 0
            && !matches!(targets, Targets::Nobody | Targets::Instance(_));
        count(&self.router.counters.request_messages, u64::from(is_counted));
        is_counted
    }

    /// Queues a request or command for some peers. Returns the peers for which it was dropped.
    fn push<'p>(
        &self,
        peers: &'p [Arc<Peer>],
        header: RequestHeader<'_>,
        payload: &Bytes,
    ) -> Vec<(&'p Arc<Peer>, DropReason)> {
        if peers.is_empty() {
            return Vec::new();
        }
        self.catch_up(peers, &header);
        let number = self.router.rooms.routes.next_number();
        let ns = NamespaceId::new(header.to.ns).ok().filter(|_| header.may_join());
        // The rooms that the handler of a server event joins are unknown here.
        let names = if header.op == Op::Join { &header.names[..] } else { &[][..] };
        let joined: Option<Vec<RoomKey>> = ns.map(|ns| names.iter().map(|room| ns.room(room)).collect());
        let selected = (header.op == Op::Join)
            .then(|| self.selector(&header.to))
            .flatten()
            .map(|it| self.router.rooms.routes.select(&it));
        let at_us = header.at_us;
        let is_message = header.is_message();
        let frame = self.encode(header, payload);
        let push = |peer: &'p Arc<Peer>| {
            let frame = frame.clone().map_err(|_| DropReason::TooLarge);
            match frame.and_then(|frame| peer.push(frame, number, None, || self.router.clock.now_ms())) {
                Ok(seq) => {
                    if is_message {
                        peer.mark_message(seq);
                    }
                    if let Some(joined) = &joined {
                        // Broadcasts to these rooms must not overtake earlier ones, which `catch_up` has queued only for some peers.
                        self.router.rooms.routes.on_join_command(peer.slot, joined, seq, at_us);
                        if selected.as_ref().is_some_and(|it| it.members(peer.slot) == Members::Some) {
                            self.router.rooms.routes.promise(peer.slot, joined, seq);
                        }
                    }
                    None
                }
                Err(reason) => {
                    self.router.count_drop(peer, reason);
                    Some((peer, reason))
                }
            }
        };
        let dropped = peers.iter().filter_map(push).collect();
        self.router.free_memory();
        dropped
    }

    /// Encodes a request or command, with its trace context.
    fn encode(&self, mut header: RequestHeader<'_>, payload: &Bytes) -> Result<Frame, FrameError> {
        let span = self.router.begin_span(header.to.ns, header.op.name());
        header.to.trace = span.as_ref().map(|span| span.context());
        Frame::new(&Header::Request(header), payload, &self.router.config.limits, &self.router.budget)
    }

    /// Queues broadcasts that the request must not overtake. These are earlier broadcasts to rooms in which the peers have not reported any
    /// members yet. Otherwise a client could leave a room, or be disconnected, before it gets a message that was emitted before.
    fn catch_up(&self, peers: &[Arc<Peer>], header: &RequestHeader<'_>) {
        let names = match header.op {
            Op::ServerEvent => {
                if let Some(namespace) = event_namespace(header) {
                    self.catch_up_for_handler(peers, namespace, true);
                    self.server_events.note_sent(namespace, self.router.clock.now_us());
                }
                return;
            }
            // Not for messages to the whole namespace. Each of them would cause the broadcasts to all rooms to be sent to every server.
            Op::Deliver if header.to.rooms.is_empty() => return,
            Op::Deliver => &[][..],
            // After this command, broadcasts to the new rooms go to the peers at once, so earlier broadcasts must be queued first.
            Op::Join if !header.to.rooms.is_empty() => &header.names,
            Op::Join => &[],
            Op::Leave => &header.names,
            Op::Disconnect => &[],
            _ => return,
        };
        let Ok(ns) = NamespaceId::new(header.to.ns) else { return };
        // A client that is disconnected leaves all its rooms, so the broadcasts to all rooms are needed.
        let selected = if header.op == Op::Disconnect { &[][..] } else { &header.to.rooms };
        let rooms: SmallVec<RoomKey, 4> = selected.iter().chain(names).map(|room| ns.room(room)).collect();
        let scope = Scope { namespace: ns.everyone(), rooms: &rooms };
        let slots = peers.iter().map(|peer| peer.slot);
        self.router.rooms.routes.catch_up(slots, scope, 0, &Pushes::new(&self.router));
    }

    /// Queues the namespace's broadcasts that a server event, or a response to one, must not overtake.
    ///
    /// - The handler of the previous event may have joined a room that this handler leaves. The receiver then has no open room for which to
    ///   hold the event back. So a peer gets all broadcasts since the previous event, until it has reported its joins of that time.
    /// - The handler of an event may join a room. Sent late, the broadcasts of the grace period before it would reach that client.
    fn catch_up_for_handler(&self, peers: &[Arc<Peer>], namespace: RoomKey, is_event: bool) {
        let (routes, now_us) = (&self.router.rooms.routes, self.router.clock.now_us());
        let previous_us = self.server_events.last_sent_us(namespace);
        for peer in peers {
            let Some(link) = peer.link() else { continue };
            let round_trip_us = u64::try_from(link.round_trip().as_micros()).unwrap_or(u64::MAX);
            let grace_us = JOIN_GRACE_US.saturating_add(round_trip_us);
            let unreported_us =
                previous_us.filter(|us| !routes.has_reported_until(peer.slot, us.saturating_add(grace_us)));
            if let Some(since_us) = unreported_us.or(is_event.then(|| now_us.saturating_sub(grace_us))) {
                let scope = Scope { namespace, rooms: &[] };
                routes.catch_up(std::iter::once(peer.slot), scope, since_us, &Pushes::new(&self.router));
            }
        }
    }

    /// Sends a response or a control message for a request. `None` stands for this server. Fails if the frame is too large, but not if the
    /// server has gone.
    pub(super) fn send(
        &self,
        to: Option<&Arc<Peer>>,
        header: &Header<'_>,
        body: &Bytes,
    ) -> Result<(), FrameError> {
        match to {
            None => self.on_message(None, header, body),
            Some(peer) => {
                let frame = Frame::new(header, body, &self.router.config.limits, &self.router.budget)?;
                // With a position in the emit order, so that a late broadcast is sorted before a later response.
                let number = self.router.rooms.routes.next_number();
                let _ = peer.push(frame, number, None, || self.router.clock.now_ms());
            }
        }
        Ok(())
    }

    /// As [`send`](Self::send), but without a body. Such a frame is never too large.
    pub(super) fn send_header(&self, to: Option<&Arc<Peer>>, header: &Header<'_>) {
        let _ = self.send(to, header, &Bytes::new());
    }

    /// Handles a response or a control message for a request. `None` stands for this server.
    pub(super) fn on_message(&self, from: Option<&Arc<Peer>>, header: &Header<'_>, body: &Bytes) {
        match *header {
            Header::Credit { id, answers } => self.serving.grant(from, id, answers),
            Header::Cancel { id } => self.serving.cancel(from, id),
            Header::Response { id } => self.on_response(from, id, body),
            Header::End { id, status } => self.on_end(from, id, status),
            _ => {}
        }
    }

    /// The id of a server. `None` stands for this one.
    pub(crate) fn name_of<'a>(&'a self, server: Option<&'a Arc<Peer>>) -> &'a NodeId {
        server.map_or(&self.router.id, |peer| &peer.id)
    }

    /// The selected clients, as the route table knows them.
    fn selector(&self, to: &BroadcastHeader<'_>) -> Option<Selector> {
        let ns = NamespaceId::new(to.ns).ok()?;
        #[cfg(feature = "events")]
        let mut rooms = self.router.event_rooms(&ns, &to.rooms);
        #[cfg(not(feature = "events"))]
        let mut rooms: SmallVec<_, 4> = to.rooms.iter().map(|room| ns.room(room)).collect();
        if let Some(server) = to.server {
            rooms = [servers().room(server)].into();
        } else if rooms.is_empty() {
            rooms.push(ns.everyone());
        }
        Some(Selector { rooms, vacant: vacant(&ns) })
    }

    /// The peers for a request, and the servers that are named but are not in the cluster.
    fn select(&self, targets: Targets<'_>) -> (Vec<Arc<Peer>>, Vec<Missing>) {
        match targets {
            Targets::Nobody => (Vec::new(), Vec::new()),
            Targets::All => (self.router.peers(), Vec::new()),
            Targets::Instance(peer) => (vec![Arc::clone(peer)], Vec::new()),
            Targets::SocketIoServer(server) => {
                let ns = servers();
                let slots = self.router.rooms.routes.lookup(ns.everyone(), &[ns.room(server)]);
                (slots.iter().filter_map(|slot| self.router.peer(slot)).collect(), Vec::new())
            }
            Targets::Servers(nodes) => {
                let mut peers = self.router.peers();
                peers.retain(|peer| nodes.contains(&peer.id));
                let is_unknown =
                    |node: &&NodeId| **node != self.router.id && peers.iter().all(|peer| peer.id != **node);
                let missing = |node: &NodeId| Missing { node: node.clone(), reason: MissingReason::Left };
                let missing = nodes.iter().filter(is_unknown).map(missing).collect();
                (peers, missing)
            }
        }
    }

    /// Executes a request on this server.
    fn serve(&self, request: &Request<'_, '_>, reply: &Reply) {
        if request.header.op == Op::ServerEvent {
            if self.drops_event(request) {
                return reply.end_as(EndStatus::Failed);
            }
            // Only Node.js handles server events in its adapter, and it registers no handlers here.
            reply.lend(|| self.handle(request, reply));
        }
        if let Some(serve) = self.handlers.of_op(request.header.op) {
            serve(request, reply);
        }
        if let (Op::Join, Ok(ns), Some(_)) =
            (request.header.op, NamespaceId::new(request.header.to.ns), request.since_us)
        {
            // Another server may have sent the same command later, but its frame arrived first. The joins count since the first command.
            let rooms = request.header.names.iter().map(|name| ns.room(name));
            rooms.for_each(|room| _ = self.router.rooms.adjust(room, 0, request.since_us));
        }
    }

    /// Handles an incoming request or command. `None` stands for this server. `late_us` is when a command was issued, and is also set for a
    /// late request.
    pub(super) fn receive(
        self: &Arc<Self>,
        from: Option<&Arc<Peer>>,
        header: &RequestHeader<'_>,
        payload: &Bytes,
        late_us: Option<u64>,
    ) {
        let id = header.id;
        // A follow-up to an earlier request, whose id comes first in the payload: see `Op::WatchClients`.
        if header.op == Op::WatchClients && id == 0 {
            if let Some((number, changes)) = payload.split_first_chunk() {
                let changes = Bytes::copy_from_slice(changes);
                self.serving.pass(from, u64::from_le_bytes(*number), changes);
            }
            return;
        }
        let reply = if id == 0 { Some(Reply::nobody()) } else { Reply::new(self, from, header) };
        let Some(reply) = reply else {
            // This also hits requests that arrive together after an outage. It is no gap, because the requester lists this server as missing.
            count(&self.router.counters.requests_rejected, 1);
            self.warn_of_rejection();
            return self.send_header(from, &Header::End { id, status: EndStatus::Busy });
        };
        if id != 0 && header.is_application_event() && self.serving.is_leaving() {
            // Its response might not leave any more. Without a handler that has begun, this server owes none.
            return reply.end_as(EndStatus::Done);
        }
        let Some(peer) = from else {
            let request = Request { from: &self.router.id, header, payload, since_us: None, late_us: None };
            return self.serve(&request, &reply);
        };
        if let Some(serve) = self.handlers.of_internal(header) {
            return serve(peer, header, payload, &reply);
        }
        if header.op == Op::Deliver && peer.slot == PeerSlot::EMITTER {
            self.router.taps.copy(Some(&peer.id), &header.to, payload);
        }
        let since_us = self.router.rooms.routes.to_own_clock(peer.slot, header.at_us);
        // An emitter's clock offset is not exact: `late_us` may be some milliseconds too late.
        let since_us = since_us.or(late_us.map(|late_us| late_us.saturating_sub(EMITTER_SKEW_US)));
        // Messages behind the command reach the new members, even if the clock offset is not exact.
        let since_us = since_us.map(|since_us| since_us.min(self.router.clock.now_us()));
        self.handlers.note_command(header, since_us.unwrap_or_else(|| self.router.clock.now_us()));
        // For other requests, it does not matter whether they are late.
        let late_us = late_us.filter(|_| header.op.is_for_clients());
        let request = Request { from: &peer.id, header, payload, since_us, late_us };
        let serve = || self.serve(&request, &reply);
        self.router.in_span(header.to.trace, &peer.id, header.to.ns, header.op.name(), serve);
    }

    fn warn_of_eviction(&self) {
        if self.evictions.is_due() {
            tracing::warn!(node = %self.router.id, limit = self.config.max_requests,
                "too many emits wait for acknowledgements, so the room or client with the most loses its oldest callbacks: \
                 make sure that clients acknowledge, or use a shorter timeout");
        }
    }

    fn warn_of_rejection(&self) {
        if self.rejections.is_due() {
            tracing::warn!(node = %self.router.id,
                "rejected a request, because too many are open: send fewer queries and server events with a response at a time");
        }
    }

    fn warn_of_omission(&self, peer: &Peer) {
        if self.omissions.is_due() {
            tracing::warn!(node = %self.router.id, peer = %peer.id,
                "a list leaves out the clients of a server that has been silent for too long: if it still runs, the list is incomplete");
        }
    }

    /// Whether the outgoing request with this id is a server event of the application.
    pub(super) fn is_application_event(&self, id: u64) -> bool {
        self.pending.lock().class(id) == Some(Class::Event)
    }

    /// The numbers of outgoing and of incoming requests in flight.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.pending.lock().len(), self.serving.len())
    }
}

/// Selects all clients of a namespace.
pub(crate) fn everyone(ns: &str, kind: PayloadKind) -> BroadcastHeader<'_> {
    BroadcastHeader { ns, kind, flags: BROADCAST, ..BroadcastHeader::default() }
}

/// By how much the timestamp of an emitter's command may be too late, in microseconds.
const EMITTER_SKEW_US: u64 = 50_000;

/// The name in a command that disconnects clients from all namespaces.
pub(crate) const CLOSE: &str = "close";

/// The namespace in which each Socket.IO server has a room with its id.
pub(crate) fn servers() -> NamespaceId {
    NamespaceId::new(SERVERS).expect("it is short and not empty")
}

/// The room of the servers that have a namespace, but no clients in it. No client can join it.
pub(crate) fn vacant(ns: &NamespaceId) -> RoomKey {
    servers().room(&format!("vacant{}", ns.path()))
}

/// The namespace of a request, if that is a server event of the application.
fn event_namespace(header: &RequestHeader<'_>) -> Option<RoomKey> {
    let namespace = header.is_application_event().then(|| NamespaceId::new(header.to.ns))?;
    Some(namespace.ok()?.everyone())
}
