//! Sends requests, and passes what concerns them to their [`Call`]s. The caller reads the responses from a stream, or has them pushed into a
//! sink.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::mpsc;

use super::call::{Call, NewCall, ResponseSink, Timeout, slot_of};
use super::debt::Absence;
use super::missing::{MissingReason, TooManyRequests};
use super::open::Class;
use super::responses::ResponseStream;
use super::{CREDIT, OutgoingRequest, RESPONSE_GRACE, Rpc, Targets};
use crate::base::event::DropReason;
use crate::base::ids::{NamespaceId, Seq};
use crate::peers::liveness::Evidence;
use crate::peers::peer::{LinkState, Peer};
use crate::quic::wire::{EndStatus, Op, RequestHeader};
use crate::rooms::routes::Selector;

/// The credit for acknowledgements: how many a server may send before the requester consumes them.
const ACK_CREDIT: u32 = 256;

/// Where the responses to a request go.
struct Collection<S> {
    /// Called only if the request is accepted, because dropping a sink reports the end of its request.
    sink: S,
    credit: u32,
    is_detached: bool,
}

impl Rpc {
    /// Sends a request. Without a `timeout`, it waits for responses indefinitely. On error, no server has received the request.
    pub(crate) fn request(
        self: &Arc<Self>,
        outgoing: OutgoingRequest<'_>,
        timeout: Option<Duration>,
        payload: &Bytes,
    ) -> Result<ResponseStream, TooManyRequests> {
        self.request_after(|| (), outgoing, timeout, payload)
    }

    /// As [`request`](Self::request), but calls `first` before other servers receive the request. On error, `first` was not called.
    pub(crate) fn request_after(
        self: &Arc<Self>,
        first: impl FnOnce(),
        outgoing: OutgoingRequest<'_>,
        timeout: Option<Duration>,
        payload: &Bytes,
    ) -> Result<ResponseStream, TooManyRequests> {
        self.stream(first, outgoing, timeout.map(Timeout::from), payload)
    }

    /// Requests a list or a count. Without the caller's own `timeout`, it also waits through an outage.
    pub(crate) fn list(
        self: &Arc<Self>,
        outgoing: OutgoingRequest<'_>,
        timeout: Option<Duration>,
    ) -> Result<ResponseStream, TooManyRequests> {
        self.stream(|| (), outgoing, Some(self.list_timeout(timeout)), &Bytes::new())
    }

    pub(crate) fn list_timeout(&self, own: Option<Duration>) -> Timeout {
        own.map_or(Timeout::of_list(self.config.timeout), Timeout::from)
    }

    fn stream(
        self: &Arc<Self>,
        first: impl FnOnce(),
        outgoing: OutgoingRequest<'_>,
        timeout: Option<Timeout>,
        payload: &Bytes,
    ) -> Result<ResponseStream, TooManyRequests> {
        let credit = if outgoing.op == Op::Deliver { ACK_CREDIT } else { CREDIT };
        let longest = timeout.map(|timeout| with_grace(outgoing.op, timeout.time));
        let names_servers = matches!(outgoing.targets, Targets::Servers(_));
        let (sender, updates) = mpsc::unbounded_channel();
        let collection = Collection { sink: || Box::new(sender) as _, credit, is_detached: false };
        let call = self.start(first, outgoing, timeout, payload, collection)?;
        let mut stream = ResponseStream::new(self, call, updates, longest, credit);
        // A caller that has named a server learns what has become of it.
        stream.lists_excused |= names_servers;
        Ok(stream)
    }

    /// As [`request_after`](Self::request_after), but the link's reader passes each response to a sink. The sink takes them at once, so the
    /// servers get all their credit in advance. On error, `sink` was not called. Call it in the server's runtime.
    #[cfg(feature = "bridge")]
    pub(crate) fn request_into<S: ResponseSink + 'static>(
        self: &Arc<Self>,
        sink: impl FnOnce() -> S,
        first: impl FnOnce(),
        outgoing: OutgoingRequest<'_>,
        timeout: Timeout,
        payload: &Bytes,
    ) -> Result<(), TooManyRequests> {
        use super::timers::{Timers, millis};
        let deadline_ms =
            self.router.clock.now_ms().saturating_add(millis(with_grace(outgoing.op, timeout.time)));
        let credit = super::reply::MAX_CREDIT;
        let collection = Collection { sink: || Box::new(sink()) as _, credit, is_detached: true };
        let call = self.start(first, outgoing, Some(timeout), payload, collection)?;
        Timers::watch(self, call, deadline_ms);
        Ok(())
    }

    /// Tells all requests that a peer is absent. Those that do not wait for it ignore that.
    pub(crate) fn on_absence(&self, peer: &Peer, absence: Absence) {
        self.calls().iter().for_each(|call| call.on_absence(self, peer.slot, absence));
    }

    /// Tells the acknowledged emits, server events and lists that a peer's process has ended. Other requests wait until it seems dead.
    pub(in crate::engine) fn on_peer_ended(&self, peer: &Peer) {
        for call in self.calls().iter().filter(|call| call.class.outlasts_outages()) {
            call.on_absence(self, peer.slot, Absence::Ended);
        }
    }

    /// Ends the wait of all lists for a peer without a link, once its outage has lasted too long. So they end in the order of their calls. Call
    /// it regularly.
    pub(crate) fn check_outage(&self, peer: &Peer) {
        if peer.has_linked() && !peer.liveness().is_overdue() && !self.is_short_outage(peer.heard_ms()) {
            peer.note(Evidence::Overdue);
            self.calls()
                .iter()
                .filter(|call| call.class == Class::List)
                .for_each(|list| list.give_up_on(self, peer));
        }
    }

    pub(super) fn is_short_outage(&self, since_ms: u64) -> bool {
        Duration::from_millis(self.router.clock.now_ms().saturating_sub(since_ms)) < self.longest_outage
    }

    /// The requests that wait for a new server's search also wait for each peer that it finds, which has got them with the retained messages.
    pub(in crate::engine) fn on_peer_added(&self, peer: &Arc<Peer>) {
        if self.router.search.is_on() {
            self.calls().iter().for_each(|call| call.on_found(peer));
        }
    }

    /// Stops waiting for a peer's responses to the requests among the frames up to `until`.
    pub(in crate::engine) fn lose_responses(&self, peer: &Peer, until: Seq) {
        self.calls().iter().for_each(|call| call.on_loss(self, peer.slot, until));
    }

    pub(super) fn on_response(&self, from: Option<&Arc<Peer>>, id: u64, body: &Bytes) {
        if let Some(call) = self.call(id) {
            call.on_response(from, body);
        }
    }

    pub(super) fn on_end(&self, from: Option<&Arc<Peer>>, id: u64, status: EndStatus) {
        let Some(call) = self.call(id) else { return };
        let reason = match status {
            EndStatus::Done => return call.on_done(self, slot_of(from)),
            EndStatus::Busy => MissingReason::Busy,
            EndStatus::Failed => MissingReason::Failed,
        };
        call.on_absence(self, slot_of(from), Absence::Failed(reason));
    }

    fn start(
        self: &Arc<Self>,
        first: impl FnOnce(),
        outgoing: OutgoingRequest<'_>,
        timeout: Option<Timeout>,
        payload: &Bytes,
        collection: Collection<impl FnOnce() -> Box<dyn ResponseSink>>,
    ) -> Result<Arc<Call>, TooManyRequests> {
        let OutgoingRequest { op, names, to, targets, here } = outgoing;
        let Collection { sink, credit, is_detached } = collection;
        let class = Class::of(op, &names, &to);
        let is_retained = matches!(targets, Targets::All) && class.outlasts_outages();
        let early = is_retained.then(|| self.router.early_messages()).flatten();
        let (mut peers, unknown) = self.select(targets);
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let selector = if op == Op::Deliver || class == Class::List { self.selector(&to) } else { None };
        let is_routed_to_all = |selector: &Selector| {
            NamespaceId::new(to.ns).is_ok_and(|ns| selector.rooms[..] == [ns.everyone()])
        };
        let is_to_socket =
            op == Op::Deliver && to.rooms.len() == 1 && selector.as_ref().is_some_and(is_routed_to_all);
        let call = Call::new(
            self,
            NewCall {
                id,
                class,
                selector,
                is_to_socket,
                is_detached,
                timeout,
                peers: &peers,
                here,
                awaits_search: early.is_some(),
            },
        );
        self.register(&call)?;
        let timeout_ms = timeout.map_or(0, |t| u32::try_from(t.time.as_millis()).unwrap_or(u32::MAX).max(1));
        let header =
            RequestHeader { id, op, timeout_ms, credit, at_us: self.router.clock.now_us(), names, to };
        if let Some(mut early) = early
            && let Ok(frame) = self.encode(header.clone(), payload)
        {
            self.router.add_early(&mut early, frame);
        }
        let mut sink = sink();
        unknown.into_iter().for_each(|missing| sink.missing(missing, false));
        // The outage may be short, so an application's message or list is queued like any other.
        let survives_outage = self.count_message(&header, targets) || class == Class::List;
        let (mut absent, mut unsent) = (SmallVec::<_, 2>::new(), SmallVec::<_, 2>::new());
        // The states are checked after the request was registered, so that `on_absence` reports all later changes. A server whose link has
        // just ended receives the request over the next link.
        peers.retain(|peer| {
            let Some(absence) = call.absence_of(self, peer) else { return true };
            absent.push((peer.slot, absence));
            let is_sent = survives_outage && peer.state() != LinkState::Gone || absence == Absence::Quiet;
            unsent.extend((!is_sent).then_some(peer.slot));
            is_sent
        });
        // This server first, because it does not depend on the others.
        first();
        call.attach(sink);
        if op == Op::Deliver && !matches!(targets, Targets::Nobody) {
            self.router.taps.copy(None, &header.to, payload);
        }
        if here {
            self.receive(None, &header, payload, None);
        }
        for (peer, reason) in self.push(&peers, header, payload) {
            let has_left = reason == DropReason::PeerGone;
            absent.push((
                peer.slot,
                if has_left { Absence::Ended } else { Absence::Failed(MissingReason::Failed) },
            ));
        }
        call.begin(self, &absent, &unsent);
        Ok(call)
    }

    fn register(&self, call: &Arc<Call>) -> Result<(), TooManyRequests> {
        let Ok(evicted) = self.pending.lock().insert(call.id, call.class, || Arc::clone(call)) else {
            self.warn_of_rejection();
            return Err(TooManyRequests { limit: self.config.max_requests });
        };
        // It has made room for the new one, and ends as if it had timed out.
        if let Some(evicted) = evicted {
            evicted.abandon(self);
            self.warn_of_eviction();
        }
        Ok(())
    }

    fn call(&self, id: u64) -> Option<Arc<Call>> {
        self.pending.lock().get(id).cloned()
    }

    /// A copy, because a call that ends takes the lock.
    fn calls(&self) -> Vec<Arc<Call>> {
        self.pending.lock().values().cloned().collect()
    }
}

fn with_grace(op: Op, timeout: Duration) -> Duration {
    if op == Op::Deliver { timeout.saturating_add(RESPONSE_GRACE) } else { timeout }
}
